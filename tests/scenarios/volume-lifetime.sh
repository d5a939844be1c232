# A named volume is made on demand with its labels, can be added and removed by updates, and outlives its service.
create "$NAME" --constraint node.hostname==n1 --update-monitor 1s --mount "src=$NAME-a,dst=/a,volume-label=colour=red" "${SLEEPER[@]}"
running "$NAME"
inside "$NAME" 'echo kept >/a/file'
docker volume inspect "$NAME-a" --format 'label: {{.Labels.colour}}'
update "$NAME" --mount-add "src=$NAME-b,dst=/b,readonly"
updated "$NAME"
inside "$NAME" 'cat /a/file; touch /b/file 2>&1'
update "$NAME" --mount-rm /a
wait_for eval 'is completed update_state "$NAME" || tasks "$NAME" | grep "its update waits"'
outcome "without the mount, the task has the file" inside "$NAME" 'test -e /a/file'
docker service rm "$NAME" >/dev/null
wait_for is '' docker ps -aq -f "name=$NAME"
docker run --rm --network none -v "$NAME-a:/a" "$IMAGE" cat /a/file
