# Replicas beyond `--replicas-max-per-node` wait, and start when the limit rises.
create "$NAME" --replicas 3 --replicas-max-per-node 1 "${SLEEPER[@]}"
running "$NAME" 2
pending "$NAME"
echo "$(nodes_of "$NAME"), $(replicas "$NAME")"
update "$NAME" --replicas-max-per-node 2
running "$NAME" 3
replicas "$NAME"
