services:
  web:
    build: .
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    ports: ["5004:8000"]
    volumes: [".:/srv"]
    depends_on: [redis]
  worker:
    build: .
    command: python3 webapp.py work
    restart: always
    volumes: [".:/srv"]
    depends_on: [redis]
  redis:
    image: orca-example/redis:7
