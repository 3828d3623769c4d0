services:
  exporter:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    ports: ["9100:8000"]
    volumes:
      - ./webapp.py:/srv/webapp.py:ro
      - /proc:/host/proc:ro
      - /sys:/host/sys:ro
      - /:/rootfs:ro
