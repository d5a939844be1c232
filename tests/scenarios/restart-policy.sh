# The delay between restarts is constant, the attempts are final, large values are followed, and five tasks are listed.
mount="type=bind,src=$DIR,dst=/d"
create "$NAME-few" --mount "$mount" --restart-delay 500ms --restart-max-attempts 6 "$IMAGE" sh -c 'echo >>/d/runs; false'
create "$NAME-endless" --mount "$mount" --restart-delay 500ms "$IMAGE" sh -c 'date +%s >>/d/endless; false'
create "$NAME-large" --restart-max-attempts 5000 --restart-delay 48h --restart-window 720h "$IMAGE" false
docker service inspect "$NAME-large" --format '{{json .Spec.TaskTemplate.RestartPolicy}}'
PATIENCE=120 wait_for is 7 lines runs
# A delay that doubled would never again be below 16 s.
wait_for awk 'NR >= 7 && $1 - last < 15 {short = 1} {last = $1} END {exit !short}' endless
# An eighth run would be ahead of these.
wait_for awk -v had="$(lines endless)" 'END {exit NR < had + 3}' endless
echo "runs: $(lines runs)"
listed() { states "$NAME-endless" | wc -l; }
wait_for is 5 listed
