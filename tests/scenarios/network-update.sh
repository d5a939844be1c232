# A service resolves in a network from the update that adds it until the one that removes it.
for network in a b; do docker network create -d overlay "$NAME-$network" >/dev/null; done
create "$NAME-asker" --network "$NAME-b" "${SLEEPER[@]}"
create "$NAME" --network "$NAME-a" --update-monitor 1s "${SLEEPER[@]}"
running "$NAME-asker"
running "$NAME"
found() { inside "$NAME-asker" "nslookup -type=a $NAME." | grep -c '^Address: 10\.'; }
echo "before: $(found)"
update "$NAME" --network-add "$NAME-b"
wait_for is 1 found
updated "$NAME"
update "$NAME" --network-rm "$NAME-b"
updated "$NAME"
wait_for is 0 found
echo "networks of its task: $(docker inspect "$(running_ids "$NAME")" --format '{{range .NetworksAttachments}}{{.Network.Spec.Name}}{{end}}')"
