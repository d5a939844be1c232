# A service with contradicting or impossible settings is refused, and nothing is stored.
try() { outcome "$1" create "$NAME-x" --replicas 0 "${@:2}" "$IMAGE"; docker service rm "$NAME-x" >/dev/null 2>&1; }
echo 1 | docker secret create "$NAME-a" - >/dev/null
echo 2 | docker secret create "$NAME-b" - >/dev/null
try "nothing wrong"
try "two mounts at one target" --mount type=tmpfs,dst=/x --mount type=volume,dst=/x
try "two secrets at one target" --secret "src=$NAME-a,target=x" --secret "src=$NAME-b,target=x"
try "a port twice" -p mode=host,published=8501,target=80 -p mode=host,published=8501,target=81
try "an ingress port with dnsrr" -p 8502:80
try "1 MiB of memory" --limit-memory 1M
try "a failure ratio of 2" --update-max-failure-ratio 2
try "a constraint without an operator" --constraint node.role
try "an unknown network" --network "$NAME-none"
try "an unknown field in a template" --hostname '{{.Colour}}'
outcome "a name with a dot" create "$NAME-a.b" "$IMAGE"
create "$NAME" --replicas 0 "$IMAGE"
outcome "a name twice" create "$NAME" "$IMAGE"
outcome "the same in capitals" create "${NAME^^}" "$IMAGE"
