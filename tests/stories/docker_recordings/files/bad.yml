services:
  web:
    image: localhost/bb:1
    replicas: 3
