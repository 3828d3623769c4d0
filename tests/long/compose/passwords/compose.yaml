services:
  app:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    ports: ["8008:8000"]
    environment:
      REDIS_URL: redis://:${REDIS_PASSWORD}@redis
      ENCRYPTION_KEY: key-of-app
    volumes: ["./webapp.py:/srv/webapp.py:ro", "./settings.env:/srv/.env:ro"]
    depends_on: [redis]
  redis:
    image: orca-example/redis:7
    command: --appendonly yes --requirepass ${REDIS_PASSWORD}
    volumes: ["redis:/data"]
volumes:
  redis:
