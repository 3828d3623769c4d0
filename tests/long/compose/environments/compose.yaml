services:
  web:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    ports: ["${PORT}:8000"]
    environment:
      MODE: ${MODE:-development}
      API_TOKEN: ${API_TOKEN}
      PROJECT: ${COMPOSE_PROJECT_NAME}
    volumes: ["./webapp.py:/srv/webapp.py:ro", "data:/data"]
  redis:
    image: orca-example/redis:7
    profiles: [cache]
volumes:
  data:
