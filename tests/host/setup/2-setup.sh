# One command makes the default cluster of both hosts, and a second run changes nothing.
# An emulated host needs minutes to boot, and so gets a longer node-grace.
setup='netctl setup --email me@example.com --set node-grace=10m --timeout 5m root@n2'
status=0
n1 "$setup --yes" </dev/null || status=$?
# 5 means that all steps are done, and a check of the doctor has failed. A busy emulated CPU can miss its limits, and
# `doctor_passes` repeats the same checks.
((status == 0 || status == 5))
say 'set up'
doctor_passes

n1 'netctl cluster inspect' >settings
for setting in 'worker-access read' 'volumes stay' 'site-update-order start-first' 'nat64 on' 'encryption on'; do
    tr -s ' ' <settings | grep "^$setting " >/dev/null
done
for node in n1 n2; do
    is true $node 'engine info -f {{.LiveRestoreEnabled}}'
    is active $node 'docker info -f {{.Swarm.LocalNodeState}}'
    wait_for $node "{ netctl status || true; } | grep 'on, 4789/udp, MTU 1370; 1 of 1 peer'"
done
is '' n1 'netctl doctor | grep -E "^safety +warning"'

both 'touch stamp'
wait_for n1 "$setup"
is 3 grep -c 'nothing to do' last-try
for node in n1 n2; do
    is '' $node 'find /etc/docker /etc/systemd /usr/local -newer stamp'
done
