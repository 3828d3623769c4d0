services:
  front:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    ports: ["8003:8000"]
    volumes: ["./webapp.py:/srv/webapp.py:ro"]
    networks: [public, private]
  proxy:
    image: orca-test/nginx-php:1
    command: nginx -e stderr -c /etc/nginx/nginx.conf
    ports: ["8004:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    networks: [public, private]
    depends_on: [back]
  back:
    image: orca-test/gunicorn:1
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --threads 4 webapp:application
    volumes: ["./webapp.py:/srv/webapp.py:ro"]
    networks: [private]
  redis:
    image: orca-example/redis:7
    networks: [private]
networks:
  public:
  private:
    internal: true
