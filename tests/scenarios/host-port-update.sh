# An update moves a host-mode port to another number, and frees the old one.
create "$NAME" --constraint node.hostname==n2 --update-monitor 1s -p mode=host,published=8506,target=80 --init "$IMAGE" \
    sh -c 'echo task >/index.html; httpd -f -p 80 -h /'
ask() { client curl -fsm 2 "http://$N2:$1/"; }
wait_for ask 8506
update "$NAME" --publish-rm mode=host,published=8506,target=80 --publish-add mode=host,published=8507,target=80
wait_for ask 8507
outcome "the old port answers" ask 8506
wait_for is '*:8507->80/tcp' eval 'docker service ps "$NAME" -f desired-state=running --format "{{.Ports}}" | cut -d, -f1'
docker service inspect "$NAME" --format '{{json .Endpoint.Ports}}'
