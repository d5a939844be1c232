# A task is Starting until its first healthy check. When it turns unhealthy, it fails and is replaced.
create "$NAME" --restart-delay 100ms --constraint node.hostname==n2 --health-cmd 'test -e /well || test ! -e /was-well' \
    --health-interval 500ms --health-retries 2 "${SLEEPER[@]}"
running "$NAME"
task=$(running_ids "$NAME")
inside "$NAME" 'touch /was-well'
wait_for is 1 count "$NAME" Failed
running "$NAME"
docker inspect "$task" --format '{{.DesiredState}}, {{.Status.State}}, {{.Status.Err}}' | sed 's/): .*unhealthy.*/): unhealthy/'
