version: "3.8"
services:
  web:
    image: localhost/bb:1
    command: httpd -f -p 80 -h /www
    ports: ["18081:80"]
