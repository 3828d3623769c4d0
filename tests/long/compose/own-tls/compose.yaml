services:
  proxy:
    image: orca-test/nginx-php:1
    command: nginx -e stderr -c /etc/nginx/nginx.conf
    ports: ["80:80", "443:443"]
    volumes:
      - ./nginx.conf:/etc/nginx/nginx.conf:ro
      - ./certs/site.crt:/certs/site.crt:ro
      - ./certs/site.key:/certs/site.key:ro
    depends_on: [app]
  app:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    volumes: ["./webapp.py:/srv/webapp.py:ro"]
