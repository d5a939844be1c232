# An old task crashes while a broken update is paused.
create "$NAME" --replicas 2 --constraint node.hostname==n1 -e V=1 --update-monitor 20s --update-delay 10s --restart-delay 1s \
    --health-cmd 'test $V = 1' --health-interval 500ms --health-retries 2 "${SLEEPER[@]}"
running "$NAME" 2
update "$NAME" --env-add V=2
updated "$NAME" paused
old=$(running_ids "$NAME")
slot=$(docker inspect "$old" --format '{{.Slot}}')
docker kill "$NAME.$slot.$old" >/dev/null
successors() { tasks "$NAME" | jq -er "[.[] | select(.Slot == $slot and .ID != \"$old\")][0].Spec.ContainerSpec.Env[0]"; }
wait_for successors
echo "its successor has $(successors)"
