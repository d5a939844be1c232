# A constraint's value matches in any case, also that of a label which a node gets later.
create "$NAME" --init --constraint "node.labels.$NAME==gold" "$IMAGE" sleep 600
wait_for is 1 count "$NAME" Pending
docker node update --label-add "$NAME=GOLD" n2 >&2
running "$NAME"
node_of "$NAME"
docker node update --label-rm "$NAME" n2 >&2
