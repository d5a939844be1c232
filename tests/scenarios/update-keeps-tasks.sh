# New rules for updates, and a new placement that the node still meets, replace no task. `--force` does.
create "$NAME" --update-monitor 1s --constraint node.hostname==n2 "${SLEEPER[@]}"
running "$NAME"
task=$(running_ids "$NAME")
update "$NAME" --update-parallelism 3 --update-delay 1s --rollback-order start-first
update "$NAME" --constraint-add node.role==worker
update "$NAME" --placement-pref-add spread=node.labels.rack
update "$NAME" --replicas-max-per-node 4
overtake n2
outcome "the task runs on" is "$task" running_ids "$NAME"
update "$NAME" --force
updated "$NAME"
outcome "also after --force" is "$task" running_ids "$NAME"
