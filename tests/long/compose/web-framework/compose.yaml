services:
  nginx:
    image: orca-test/nginx-php:1
    command: nginx -e stderr -c /etc/nginx/nginx.conf
    ports: ["1337:80"]
    volumes:
      - ./nginx.conf:/etc/nginx/nginx.conf:ro
      - media:/media
    depends_on: [web]
  web:
    build: ./app
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    expose: [8000]
    env_file: .env.prod
    volumes: ["media:/media"]
    depends_on:
      migrate: {condition: service_completed_successfully}
  migrate:
    build: ./app
    command: python3 webapp.py migrate
    env_file: .env.prod
    depends_on:
      db: {condition: service_healthy}
  db:
    image: orca-test/postgres:15
    stop_signal: SIGINT
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes:
      - database:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, -h, db]
      interval: 1s
      retries: 60
volumes:
  database:
  media:
