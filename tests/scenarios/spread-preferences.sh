# A preference spreads tasks evenly over a label's values. Nodes without the label form a group, and preferences nest.
# Needs: own cluster
# Nodes: 3
docker node update --label-add zone=east --label-add rack=1 n1 >/dev/null
docker node update --label-add zone=east --label-add rack=2 n2 >/dev/null
create zones --replicas 4 --placement-pref spread=node.labels.zone "${SLEEPER[@]}"
running zones 4
echo "zones: $(nodes_of zones)"
docker node update --label-add zone=west --label-add rack=1 n3 >/dev/null
create racks --replicas 4 --placement-pref spread=node.labels.rack --placement-pref spread=node.labels.zone "${SLEEPER[@]}"
running racks 4
echo "racks, then zones: $(nodes_of racks)"
create full --replicas 3 --replicas-max-per-node 1 --placement-pref spread=node.labels.zone "${SLEEPER[@]}"
running full 3
echo "a full zone: $(nodes_of full)"
