# A task's process has the service's user, groups, directory, host entries, capabilities and read-only root.
create "$NAME" --constraint node.hostname==n1 --user 1234:2345 --group 77 --group 88 --workdir /bin --read-only \
    --host db.example:192.0.2.7 --cap-drop ALL --cap-add NET_BIND_SERVICE --oom-score-adj 200 \
    --label of=service --container-label of=container "${SLEEPER[@]}"
running "$NAME"
inside "$NAME" 'id -u; id -G; pwd; grep db.example /etc/hosts; grep CapBnd /proc/1/status; cat /proc/1/oom_score_adj; touch /x 2>&1'
docker inspect "$(container_of "$NAME")" | jq -r '.[0].Config.Labels | .of, (keys[] | select(startswith("com.docker")))'
