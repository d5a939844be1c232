# n1 installs the .deb, and n2 the tarball under /opt/netd. Both open firewalld as docs/guides/install.md says.
install_on() {
    if [ "$1" = n1 ]; then
        install_netd n1
    else
        n2 'mkdir -p /opt/netd; tar -xz -C /opt/netd --strip-components=1 --no-overwrite-dir' <"$INPUTS/netd.tar.gz"
        n2 '/opt/netd/lib/netd/setup install; systemctl enable --quiet --now netd netd-run'
    fi
}
for_both install_on
say installed
both 'netd-run setup-docker; systemctl enable --quiet --now netd-docker-driver netd-docker-api
    firewall-cmd --quiet --reload
    firewall-cmd --quiet --permanent --add-service=netd
    firewall-cmd --quiet --permanent --zone=netd --change-interface=nv+
    firewall-cmd --quiet --reload'
n2 'grep -q /opt/netd/bin/netd-runc /etc/docker/daemon.json; getent group netd-admin; test -d /sys/module/vxlan'
is 16384 n2 'sysctl -n net.ipv4.neigh.default.gc_thresh3'
