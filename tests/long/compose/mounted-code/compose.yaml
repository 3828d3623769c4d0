services:
  web:
    image: orca-test/busybox:1
    command: httpd -f -p 9000
    init: true
    expose: [9000]
    working_dir: /app
    volumes: ["./app:/app"]
