# A task above its memory limit is killed and says so, as a container and as a process.
# runc itself needs some of the limit, and can be killed at 16 MB.
grow='x=x; while :; do x=$x$x; done'
n1 "docker service create --name box --detach --quiet --no-resolve-image --limit-memory 48M --restart-condition none \
    web:1 sh -c '$grow'"
n1 "netctl service create plain --detach --limit-memory 48M --restart-condition none -- busybox sh -c '$grow'"
for service in box plain; do
    wait_for n1 "netctl service ps $service | grep 'out of memory'"
done
say 'both ran out of memory'

# The unit of the limited tasks starts again while one of them runs, and leaves it alone.
n1 'netctl service create calm --constraint node.hostname==n1 --limit-memory 64M -- sleep 4242'
before=$(n1 'pgrep -fx "sleep 4242"')
n1 'systemctl restart netd-tasks netd-run; systemctl is-active --quiet netd-tasks'
is "$before" n1 'pgrep -fx "sleep 4242"'
n1 'for service in box plain calm; do netctl service rm --detach $service; done'
