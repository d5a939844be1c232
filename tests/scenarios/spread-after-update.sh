# Tasks that share a node stay there when another becomes eligible. The next ordinary update spreads them.
create "$NAME" --replicas 4 --constraint node.hostname==n1 --update-monitor 1s "${SLEEPER[@]}"
running "$NAME" 4
update "$NAME" --constraint-rm node.hostname==n1
overtake n2
echo "both are eligible: $(nodes_of "$NAME")"
update "$NAME" --env-add V=2
wait_for is '2 2 2 2' versions "$NAME"
echo "updated: $(nodes_of "$NAME")"
