services:
  web:
    image: localhost/bb:1
    command: httpd -f -p 80 -h /www
