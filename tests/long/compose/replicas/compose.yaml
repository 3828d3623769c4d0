services:
  balancer:
    image: orca-test/nginx-php:1
    command: nginx -e stderr -c /etc/nginx/nginx.conf
    ports: ["8007:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [app]
  app:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    deploy:
      replicas: 2
    volumes: ["./webapp.py:/srv/webapp.py:ro", "uploads:/uploads"]
volumes:
  uploads:
