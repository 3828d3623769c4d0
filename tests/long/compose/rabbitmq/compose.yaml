services:
  rabbitmq:
    image: orca-test/rabbitmq:3
    # The list of starts shows a crash that a restart would hide.
    command: sh -c 'echo start >>/var/lib/rabbitmq/starts; exec docker-entrypoint.sh rabbitmq-server'
    restart: unless-stopped
    expose: [5672]
    environment: {RELEASE: release-1}
    volumes: ["data:/var/lib/rabbitmq"]
    healthcheck:
      test: rabbitmq-diagnostics -q ping
      interval: 10s
      timeout: 10s
      retries: 5
volumes:
  data:
