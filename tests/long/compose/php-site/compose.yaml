services:
  web:
    image: orca-test/nginx-php:1
    command: nginx -e stderr -c /etc/nginx/nginx.conf
    ports: ["8080:80"]
    volumes:
      - ./code:/code
      - ./nginx.conf:/etc/nginx/nginx.conf
    depends_on: [php]
  php:
    image: orca-test/nginx-php:1
    command: php-fpm8.2 --fpm-config /etc/php-fpm.conf
    volumes:
      - ./code:/code
      - ./php-fpm.conf:/etc/php-fpm.conf:ro
