# The user of docker stack deploy learns whether a network is encrypted.
cat >stack.yml <<END
services:
  web: {image: "$IMAGE", networks: [secure], deploy: {replicas: 0, endpoint_mode: dnsrr}}
networks:
  secure: {driver_opts: {encrypted: ""}}
END
for time in first second; do
    echo "warnings of the $time deploy: $(docker stack deploy --detach --resolve-image never -c stack.yml "$NAME" 2>&1 | grep -c 'not encrypt')"
done
docker stack rm "$NAME" >/dev/null
