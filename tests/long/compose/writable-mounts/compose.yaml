services:
  app:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    ports: ["8009:8000"]
    volumes:
      - ./webapp.py:/srv/webapp.py:ro
      - ./html:/usr/share/nginx/html:rw
      - ./state.json:/srv/state.json
      - ./storage:/storage
