# After a start-first update was rolled back, its failed task is listed with its log, and the old one still runs.
create "$NAME" --init -e CODE=0 --update-order start-first --update-failure-action rollback \
    --health-cmd 'test $CODE = 0' --health-interval 200ms --health-retries 50 \
    "$IMAGE" sh -c 'echo "version $CODE"; test $CODE = 0 || exit $CODE; sleep 999'
running "$NAME"
old=$(container_of "$NAME")
docker service update --detach --env-add CODE=3 "$NAME" >/dev/null
wait_for is rollback_completed docker service inspect "$NAME" --format '{{.UpdateStatus.State}}'
wait_for is 1 count "$NAME" Running
docker service ps "$NAME" --no-trunc --format '{{.CurrentState}}|{{.Name}}|{{.Error}}' | sed 's/ [^|]*//' | grep -E '^(Running|Failed)' | sort -u
outcome "the old task runs on" test "$old" = "$(container_of "$NAME")"
failed=$(docker service ps "$NAME" --format '{{.ID}} {{.CurrentState}}' | awk '/Failed/ { print $1; exit }')
docker service logs --raw "$failed" 2>&1
