x-member: &member
  image: orca-test/busybox:1
  command: sh -c 'echo ok >/state; exec httpd -f -p 9000 -h /'
  init: true
  expose: [9000]

services:
  one:
    <<: *member
    healthcheck: {test: "wget -q -O- http://two:9000/state", interval: 2s, timeout: 2s, retries: 20}
  two:
    <<: *member
    healthcheck: {test: "wget -q -O- http://one:9000/state", interval: 2s, timeout: 2s, retries: 20}
