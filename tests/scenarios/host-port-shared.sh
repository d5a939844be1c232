# Services share a host-mode port's number on different nodes or protocols. A task without a free node waits.
publish() { create "$NAME-$1" -p "mode=host,published=8504,target=80,protocol=$2" "${@:3}" "${SLEEPER[@]}"; }
publish first tcp --constraint node.hostname==n1
running "$NAME-first"
publish second tcp --replicas 2
publish udp udp --replicas 2
running "$NAME-second"
running "$NAME-udp" 2
pending "$NAME-second"
echo "second: $(nodes_of "$NAME-second"), udp: $(nodes_of "$NAME-udp")"
docker service rm "$NAME-first" >/dev/null
running "$NAME-second" 2
echo "second: $(nodes_of "$NAME-second")"
