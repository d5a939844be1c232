version: "3.9"
services:
  web:
    image: localhost/bb:1
    command: sleep 3600
    configs: [{source: page, target: /page}]
configs:
  page: {file: ./key.txt}
