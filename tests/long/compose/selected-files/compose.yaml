services:
  web:
    image: orca-test/busybox:1
    command: httpd -f -p 9000
    init: true
    expose: [9000]
    environment: {MODE: base, RELEASE: release-1}
