# New replicas go to the node with the fewest, and scaling down takes them from the node with the most.
create "$NAME" --replicas 3 --constraint node.hostname==n1 "${SLEEPER[@]}"
running "$NAME" 3
update "$NAME" --constraint-rm node.hostname==n1
for replicas in 5 4 2; do
    update "$NAME" --replicas $replicas
    running "$NAME" $replicas
    echo "$replicas: $(nodes_of "$NAME")"
done
