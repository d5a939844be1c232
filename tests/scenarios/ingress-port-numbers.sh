# An ingress port without a number gets one from 30000, and keeps it through updates. A number belongs to one service.
publish() { docker service create --name "$NAME-$1" --detach --no-resolve-image --replicas 0 "${@:2}" "$IMAGE" >/dev/null; }
number() { docker service inspect "$NAME-a" | jq -e ".[0].Endpoint.Ports[] | select(.TargetPort == $1).PublishedPort"; }
publish a -p target=80 -p 8510:81
wait_for number 80
chosen=$(number 80)
outcome "from 30000 to 32767" test "$chosen" -ge 30000 -a "$chosen" -le 32767
update "$NAME-a" --env-add A=1
outcome "kept in an update" is "$chosen" number 80
update "$NAME-a" --publish-add target=82
wait_for number 82
outcome "kept beside a new port" is "$chosen" number 80
outcome "another service takes a used number" publish b -p 8510:80
outcome "in host mode" publish c -p mode=host,published=8510,target=80
outcome "for UDP" publish d -p 8510:80/udp
update "$NAME-a" --publish-rm 81
wait_for eval '! number 81'
outcome "after its release" publish e -p 8510:80
