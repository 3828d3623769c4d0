services:
  app:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    restart: unless-stopped
    ports: ["8021:8000"]
    environment:
      API_KEY: ${API_KEY}
    volumes: ["./webapp.py:/srv/webapp.py:ro"]
    networks: [default, private]
  ledger:
    image: orca-test/busybox:1
    command: httpd -f -p 9000 -h /data
    init: true
    restart: unless-stopped
    volumes: ["ledger:/data"]
    networks: [private]
  billing:
    image: orca-test/busybox:1
    command: sh -c 'echo fee >>/data/ledger; sleep 3'
    volumes: ["ledger:/data"]
    networks: [private]
  worker:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    restart: unless-stopped
    ports: ["8022:8000"]
    volumes: ["./webapp.py:/srv/webapp.py:ro"]
    networks: [private, public]
networks:
  private:
    internal: true
  public:
volumes:
  ledger:
