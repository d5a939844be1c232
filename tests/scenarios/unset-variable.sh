# A variable without a value unsets the image's.
import_image n1 "$NAME" '' 'ENV KEPT=image GONE=image'
cat >stack.yml <<END
services:
  app:
    image: $NAME
    init: true
    command: sleep 600
    environment: [GONE]
    deploy:
      endpoint_mode: dnsrr
      placement: {constraints: [node.hostname == n1]}
END
docker stack deploy --detach --resolve-image never -c stack.yml "$NAME" >&2
running "${NAME}_app"
inside "${NAME}_app" 'tr "\0" "\n" </proc/1/environ | grep -E "KEPT|GONE"'
