# n2 gets n1's own files through sudo with a password. Both engines then run tasks, and a second run changes nothing.
engine_state='systemctl show -p MainPID docker; engine inspect -f {{.State.Pid}} bystander'
before=$(n2 "$engine_state")
n1 'netctl node add --manager --timeout 5m asked@n2 <password'
say added
is "$before" n2 "$engine_state"
is true n2 'engine info -f {{.LiveRestoreEnabled}}'
is '' n2 'journalctl -q -g "NETD1[-]|two .words"; find /var/tmp -name "netd*"'

# The host has every file of the tarball.
tar -tf "$INPUTS/netd.tar.gz" | grep -v '/$' | cut -d/ -f2- | n2 'cd /usr/local; xargs ls >/dev/null'

n1 'netctl network create app; netctl service create web --mode global --network app --image web:1 --init -p 8080:80 --timeout 5m'
wait_for page $N2:8080

n2 'touch stamp'
n1 'netctl node add --manager trusted@n2' | tee said
grep -q 'nothing to do' said
is '' n2 'find /etc /usr/local -newer stamp'
