services:
  web:
    build: .
    image: shared-image-app
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    ports: ["8001:8000"]
    depends_on: [redis]
  worker:
    image: shared-image-app
    command: python3 webapp.py work
    restart: unless-stopped
    depends_on: [redis, web]
    pull_policy: never
  redis:
    image: orca-example/redis:7
