# Services of one replica go to the node with the fewest tasks.
# Needs: own cluster
create ballast --replicas 2 --constraint node.hostname==n1 "${SLEEPER[@]}"
running ballast 2
for service in a b c d; do
    create $service "${SLEEPER[@]}"
    running $service
done
echo "the first two: $(nodes_of a) $(nodes_of b)"
echo "the next two: $({ nodes_of c; nodes_of d; } | sort | xargs)"
