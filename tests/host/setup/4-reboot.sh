# The database's host reboots without a drain. Its new container has the old data, in a volume that no file names.
container='engine ps -q -f volume=/data -f label=netd.task'
before=$(n2 "$container")
test -n "$before"

boot=$(n2 'cat /proc/sys/kernel/random/boot_id')
n2 'systemctl reboot --no-block' || true
WAIT_SECONDS=900 wait_for n2 "! grep -q $boot /proc/sys/kernel/random/boot_id"
say 'n2 is back'

wait_for database_answers :1 EXISTS order
database_answers :43 INCR order
say "the database was in container $before, and is in $(n2 "$container")"
test -n "$(n2 "$container")"

# Everything that setup has turned on starts at boot.
wait_for is active n2 'docker info -f {{.Swarm.LocalNodeState}}'
is true n2 'engine info -f {{.LiveRestoreEnabled}}'
wait_for n2 "{ netctl status || true; } | grep 'on, 4789/udp, MTU 1370; 1 of 1 peer'"
wait_for page $N2:8080
