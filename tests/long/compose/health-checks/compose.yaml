services:
  db:
    image: orca-test/postgres:15
    stop_signal: SIGINT
    expose: [5432]
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
    volumes: ["./init.sql:/docker-entrypoint-initdb.d/init.sql:ro"]
    healthcheck:
      test: pg_isready -U postgres
      interval: 20s
  migrate:
    image: orca-test/postgres:15
    command: psql -h db -U postgres -c "INSERT INTO notes VALUES ('migrated')"
    depends_on:
      db: {condition: service_healthy}
  web:
    image: orca-test/busybox:1
    command: httpd -f -p 9000 -h /etc
    init: true
    expose: [9000]
    depends_on:
      migrate: {condition: service_completed_successfully}
    healthcheck:
      test: [CMD, wget, -q, --spider, "http://127.0.0.1:9000/hostname"]
      interval: 1h
