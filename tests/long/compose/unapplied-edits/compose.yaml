services:
  broker:
    image: orca-test/busybox:1
    command: httpd -f -p 9000
    init: true
    expose: [9000]
    env_file: broker.env
    volumes: ["./config:/mosquitto/config"]
