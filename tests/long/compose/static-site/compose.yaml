services:
  site:
    image: orca-test/nginx-php:1
    command: nginx -e stderr -c /etc/nginx/nginx.conf
    ports: ["5174:80"]
    volumes:
      - ./nginx.conf:/etc/nginx/nginx.conf:ro
      - ./dist:/site:ro
      - ./logo.bin:/files/logo.bin:ro
