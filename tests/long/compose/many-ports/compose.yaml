services:
  server:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    # Nothing listens on the first two ports until an input is configured.
    ports: ["5044:5044", "5140:5140/udp", "9000:8000"]
    volumes: ["./webapp.py:/srv/webapp.py:ro"]
  redis:
    image: orca-example/redis:7
    ports: ["6380:6379"]
  admin:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    ports: ["127.0.0.1:9001:8000"]
    volumes: ["./webapp.py:/srv/webapp.py:ro"]
  client:
    image: orca-test/postgres:15
    entrypoint: [/bin/busybox, sleep, "100000"]
