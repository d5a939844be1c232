# The delay between restarts is constant, the attempts are final, large values are followed, and five tasks are listed.
mount="type=bind,src=$DIR,dst=/d"
create "$NAME-few" --mount "$mount" --restart-delay 500ms --restart-max-attempts 6 "$IMAGE" sh -c 'echo >>/d/runs; false'
create "$NAME-endless" --mount "$mount" --restart-delay 500ms "$IMAGE" sh -c 'echo >>/d/endless; false'
create "$NAME-large" --restart-max-attempts 5000 --restart-delay 48h --restart-window 720h "$IMAGE" false
docker service inspect "$NAME-large" --format '{{json .Spec.TaskTemplate.RestartPolicy}}'
# Doubling delays would add up to 31 s.
wait_for test -e runs
PATIENCE=29 wait_for is 7 lines runs
sleep 3
echo "runs: $(lines runs)"
wait_for sed -n '7q0; $q1' endless
listed() { states "$NAME-endless" | wc -l; }
wait_for is 5 listed
