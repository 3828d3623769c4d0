x-app: &app
  image: orca-test/gunicorn:1
  environment:
    DATABASE_URL: postgres://postgres:${DB_PASSWORD}@db/postgres
  volumes: ["./webapp.py:/srv/webapp.py:ro"]

services:
  web:
    <<: *app
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    restart: unless-stopped
    ports: ["8002:8000"]
    labels: {revision: one}
    depends_on: [db, loader]
  loader:
    <<: *app
    command: python3 webapp.py seed
    restart: on-failure
    depends_on: [db]
  db:
    image: orca-test/postgres:15
    stop_signal: SIGINT
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes:
      - ./data:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, -h, db]
      interval: 1s
      retries: 60
