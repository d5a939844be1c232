# Each slot, and each node of a global service, has its own restart attempts. A new version gets new ones.
flags=(-e V=1 --restart-max-attempts 1 --restart-delay 100ms --update-failure-action continue --update-monitor 1s)
create "$NAME-slots" --replicas 2 "${flags[@]}" "$IMAGE" false
create "$NAME-nodes" --mode global "${flags[@]}" "$IMAGE" false
for service in slots nodes; do wait_for is 4 count "$NAME-$service" Failed; done
for service in slots nodes; do update "$NAME-$service" --env-add V=2; done
for service in slots nodes; do wait_for is '2 2 2 2' eval 'versions "$NAME-$service" failed | grep -o "2.*"'; done
overtake n2
for service in slots nodes; do echo "$service: $(versions "$NAME-$service" failed | grep -o '2.*')"; done
