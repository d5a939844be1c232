# Scaling adds the next slots, removes the highest ones with their history, and touches no other task.
slots() { docker service ps "$NAME" --format '{{.Name}}' | grep -o '[0-9]*$' | sort | xargs; }
scale() {
    update "$NAME" --replicas "$1"
    wait_for is "$1" eval 'states "$NAME" | wc -l'
    running "$NAME" "$1"
    echo "$1: slots [$(slots)], $(replicas "$NAME"), update: $(update_state "$NAME")"
}
create "$NAME" --constraint node.hostname==n2 "${SLEEPER[@]}"
running "$NAME"
first=$(running_ids "$NAME")
scale 3
scale 1
outcome "the first task runs on" is "$first" running_ids "$NAME"
scale 0
wait_for is '' container_of "$NAME" n2
update "$NAME" --replicas 1
running "$NAME"
echo "1 again: $(states "$NAME" | xargs)"
