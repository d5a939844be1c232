# `any` restarts a task after every exit, `on-failure` after an error, and `none` never.
for condition in any on-failure none; do
    for code in 0 1; do
        create "$NAME-$condition-$code" --constraint node.hostname==n2 --restart-condition $condition --restart-max-attempts 1 \
            --restart-delay 100ms "$IMAGE" sh -c "exit $code"
    done
done
ended() { states "$NAME-$1" | grep -cE 'Complete|Failed'; }
for service in any-0 any-1 on-failure-1; do wait_for is 2 ended $service; done
overtake n2
for service in {any,on-failure,none}-{0,1}; do
    echo "$service: $(states "$NAME-$service" | xargs), $(replicas "$NAME-$service")"
done
