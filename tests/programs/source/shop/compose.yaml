# The project of tests/it/source.rs. The test writes .env.
name: shop

services:
  api:
    build: ./api
    deploy:
      replicas: 3
    depends_on:
      db:
        condition: service_healthy
    environment:
      PGHOST: db
      PGUSER: postgres
      PGPASSWORD: ${DB_PASSWORD}
    labels:
      traefik.http.routers.api.rule: Host(`api.example.test`)
      traefik.http.services.api.loadbalancer.server.port: "3000"
      # The polling requests of a Socket.IO client must reach one replica.
      traefik.http.services.api.loadbalancer.sticky.cookie: "true"

  db:
    image: orca-test/postgres:15
    stop_signal: SIGINT
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    healthcheck:
      test: ["CMD", "pg_isready", "--host=127.0.0.1", "--username=postgres"]
      interval: 2s
      timeout: 20s
    volumes:
      - db:/var/lib/postgresql/data

  uploads:
    image: orca-test/node:1
    command: node uploads.js
    environment:
      RELEASE: ${RELEASE}
    volumes:
      - ./uploads.js:/srv/uploads.js:ro
      - ./data/uploads:/srv/uploads
    labels:
      traefik.http.routers.uploads.rule: Host(`api.example.test`) && PathPrefix(`/uploads`)
      traefik.http.services.uploads.loadbalancer.server.port: "3000"

  www:
    build:
      context: ./www
      secrets: [licence]
    labels:
      traefik.http.routers.www.rule: Host(`www.example.test`)
      traefik.http.services.www.loadbalancer.server.port: "80"

  docs:
    image: orca-test/busybox:1
    command: httpd -f -h /srv/www
    volumes:
      - ./docs:/srv/www:ro
    labels:
      traefik.http.routers.docs.rule: Host(`docs.example.test`)
      traefik.http.services.docs.loadbalancer.server.port: "80"

volumes:
  db:

secrets:
  licence:
    environment: LICENCE_KEY
