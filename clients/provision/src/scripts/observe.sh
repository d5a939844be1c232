# Prints KEY=VALUE for each fact about this host, and changes nothing.
set +e
exec 2>/dev/null
has() { command -v "$1" >/dev/null; }

echo "system=$(uname -s)"
echo "kernel=$(uname -r)"
echo "arch=$(uname -m)"
name=$(sed -n 's/^name *= *"\([^"]*\)".*/\1/p' /etc/netd/config.toml)
echo "name=${name:-$(uname -n)}"
has apt-get && echo format=deb
rpm -q rpm >/dev/null && echo format=rpm
has tar && has gzip && echo format=tar.gz
[ -w /usr/local/bin ] && echo free_prefix=/usr/local || echo free_prefix=/opt/netd
# The states are LISTEN and, for UDP, unconnected.
cat /proc/net/tcp /proc/net/tcp6 | sed -n 's/^ *[0-9]*: [^:]*:\(....\) [^ ]* 0A .*/tcp=\1/p'
cat /proc/net/udp /proc/net/udp6 | sed -n 's/^ *[0-9]*: [^:]*:\(....\) [^ ]* 07 .*/udp=\1/p'

if [ -S /run/docker.sock ]; then
    if has containerd-shim-netd-v2 || grep -q netd-runc /etc/docker/daemon.json; then
        echo docker=set-up
    else
        echo docker=plain
    fi
    [ -e /var/lib/docker/swarm/docker-state.json ] && echo swarm=yes
fi

bin=
if [ -d /run/systemd/system ]; then
    echo systemd=yes
    systemctl --quiet is-active firewalld && echo firewall=firewalld
    grep -qx ENABLED=yes /etc/ufw/ufw.conf && echo firewall=ufw
    bin=$(systemctl cat netd.service | sed -n 's,^ExecStart=\(/[^ ]*\)/netd\( .*\)*$,\1,p' | tail -n 1)
    for unit in ${bin:+netd netd-run}; do
        systemctl --quiet is-active $unit && systemctl --quiet is-enabled $unit || echo idle_units=yes
    done
fi

[ -e /var/lib/netd/identity/credentials.json ] && echo identity=yes
[ -x "$bin/netctl" ] || bin=$(dirname "$(readlink -f "$(command -v netd)")")
[ -x "$bin/netctl" ] || exit 0
echo "bin=$bin"
release=$("$bin/netctl" --version | cut -d ' ' -f 2)
if [ -e "$bin/../lib/netd/unfinished" ]; then
    echo installed_from=tar.gz
    release=
elif [ -e "$bin/../lib/netd/setup" ]; then
    echo installed_from=tar.gz
elif dpkg-query -S "$bin/netd" >/dev/null; then
    echo installed_from=deb
    dpkg-query -s netd | grep -q '^Status: .* installed$' || release=
elif rpm -qf "$bin/netd" >/dev/null; then
    echo installed_from=rpm
elif [ -e "$bin/../lib/netd/hooks" ]; then
    # Older tarballs have no `setup`.
    echo installed_from=tar.gz
fi
echo "release=$release"
printf 'status=%s\n' "$("$bin/netctl" status -o json | tr -d '\n')"
