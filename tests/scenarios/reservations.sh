# A node takes tasks while their reservations fit. A removed task frees its share.
memory=$(docker node inspect n2 --format '{{.Description.Resources.MemoryBytes}}')
flags=(--constraint node.hostname==n2 --reserve-memory $((memory * 6 / 10)))
create "$NAME-first" "${flags[@]}" "${SLEEPER[@]}"
running "$NAME-first"
create "$NAME-second" "${flags[@]}" "${SLEEPER[@]}"
pending "$NAME-second"
docker service rm "$NAME-first" >/dev/null
running "$NAME-second"
echo "starts when there is room"
