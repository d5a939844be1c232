# Prints KEY=VALUE for each fact about this host, and changes nothing.
set +e
exec 2>/dev/null
has() { command -v "$1" >/dev/null; }
# Prints the value of the key $2 under [$1] in netd's configuration.
configured() {
    tr -d " \t\r\"'" <"${NETD_CONFIG:-/etc/netd/config.toml}" | sed -n "s/#.*//; /^\[$1\]/,/^\[/s/^$2=//p"
}

echo "system=$(uname -s)"
echo "kernel=$(uname -r)"
echo "arch=$(uname -m)"
name=$(configured node name)
echo "name=${name:-$(uname -n)}"
echo "boot_id=$(cat /proc/sys/kernel/random/boot_id)"
for manager in dnf yum zypper apt-get; do
    has $manager && echo package_manager=$manager && break
done
has apt-get && echo format=deb
rpm -q rpm >/dev/null && echo format=rpm
has tar && has gzip && echo format=tar.gz
[ -w /usr/local/bin ] && echo free_prefix=/usr/local || echo free_prefix=/opt/netd
# The module is loaded or built in, or modprobe would load it, or wireguard-go stands in for it.
if [ -d /sys/module/wireguard ] || modprobe -nv wireguard | grep -q '^insmod .*/wireguard\.ko' ||
    [ -S /run/wireguard/nw0.sock ]; then
    echo wireguard=yes
fi
echo "encrypt=$(configured cluster encrypt)"
echo "advertise=$(configured cluster advertise)"
echo "data_path=$(configured datapath address)"
# WireGuard, tun and xfrm devices have the type ARPHRD_NONE. A tap has Ethernet's.
for device in /sys/class/net/*; do
    if grep -qsx 65534 "$device/type" || [ -e "$device/tun_flags" ]; then
        echo "vpn=${device##*/}"
    fi
done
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
    tr -d ' \t\r\n' </etc/docker/daemon.json | grep -qF '"live-restore":false' && echo live_restore=false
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
    if [ -n "$bin" ] && [ -x "$bin/netd-docker-api" ] && [ -x "$bin/netd-docker-driver" ]; then
        states=$(for unit in netd-docker-api.socket netd-docker-api netd-docker-driver; do
            echo "$(systemctl is-enabled $unit):$(systemctl is-active $unit)"
        done | sort -u)
        case $states in
        *masked*) echo docker_socket=masked ;;
        enabled:active) echo docker_socket=on ;;
        *abled*) echo docker_socket=off ;;
        esac
    fi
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
    # An installed tarball may lack `setup`.
    echo installed_from=tar.gz
fi
echo "release=$release"
printf 'status=%s\n' "$("$bin/netctl" status -o json | tr -d '\n')"
