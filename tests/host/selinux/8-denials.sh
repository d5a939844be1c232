# The tarball goes without harm to firewalld, and SELinux has denied nothing to netd, the engine or the tasks.
n2 'netctl cluster leave; /opt/netd/lib/netd/setup uninstall; test ! -e /opt/netd; firewall-cmd --quiet --check-config'

# Debian's policy also denies things to agetty and others. netd's daemons run as initrc_t.
denials() {
    "$1" 'cat /var/log/audit/audit.log*' >audit.log || echo 'no audit log'
    grep -aE 'avc: +denied|SELINUX_ERR' audit.log | grep -aE 'netd|netctl|:(initrc|dockerd|container|iptables)_t:'
}
for node in n1 n2; do
    is Enforcing $node getenforce
    is '' denials $node
done

# The search does find a denial: a confined container may not write to netd's Docker socket.
refused n1 'engine run --rm --network none -v /run/netd/docker.sock:/socket web:1 sh -c ": >>/socket"'
wait_for denials n1
grep -aq sock_file last-try
