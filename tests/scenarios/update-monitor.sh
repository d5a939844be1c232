# A new task that ends within the monitoring period fails the update, even with status 0. A later end does not.
for monitor in 1s 1h; do
    create "$NAME-$monitor" -e V=1 --update-monitor $monitor --restart-delay 1h --init "$IMAGE" sh -c 'until test -e /end; do sleep 0.3; done'
    running "$NAME-$monitor"
    update "$NAME-$monitor" --env-add V=2
done
updated "$NAME-1s"
for monitor in 1s 1h; do
    wait_for is 2 versions "$NAME-$monitor"
    inside "$NAME-$monitor" 'touch /end'
    wait_for is 2 versions "$NAME-$monitor" complete
done
overtake n1
for monitor in 1s 1h; do echo "$monitor: $(update_state "$NAME-$monitor")"; done
