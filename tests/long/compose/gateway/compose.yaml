services:
  gateway:
    image: orca-test/nginx-php:1
    command: nginx -e stderr -c /etc/nginx/nginx.conf
    ports: ["80:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on:
      realtime: {condition: service_healthy}
  realtime:
    container_name: realtime-dev.gateway-realtime
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    environment: {TITLE: base}
    volumes: ["./webapp.py:/srv/webapp.py:ro"]
    healthcheck:
      test: [CMD, python3, -c, "import socket; socket.create_connection(('realtime', 8000))"]
      interval: 2s
      retries: 30
