services:
  app:
    image: orca-test/busybox:1
    command: httpd -f -p 9000
    init: true
    user: "1000:1000"
    expose: [9000]
    volumes:
      - ./pgpass:/home/.pgpass:ro
      - ./app.ini:/etc/app.ini:ro
      - ./settings:/settings:ro
      - ./data:/data
      - ./uploads:/uploads
      - /etc/localtime:/etc/localtime:ro
  db:
    image: orca-test/postgres:15
    command: -c ssl=on -c ssl_cert_file=/tls/server.crt -c ssl_key_file=/tls/server.key
    stop_signal: SIGINT
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
    volumes: ["./server.crt:/tls/server.crt:ro", "./server.key:/tls/server.key:ro"]
