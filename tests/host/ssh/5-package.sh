# A later .deb replaces those files under a running task. After a purge, `node add` installs the .deb itself,
# and names the port that a firewall closes.
task=$(n2 'engine ps -q -f label=netd.task')
install_netd n2
is /usr/bin/netd n2 'readlink /proc/$(systemctl show --value -p MainPID netd)/exe'
is '' n2 'find /usr/local -type f'
n2 "test -e /etc/systemd/system/multi-user.target.wants/netd.service; engine exec $task true"
say replaced

wait_for n1 'netctl node demote n2'
n2 'apt-get purge -qq -y netd >/dev/null'
is '' n2 'find /usr/local /etc/systemd -name "*netd*"'
say purged

package=netd_$(n1 'dpkg-deb -f netd.deb Version')_amd64.deb
n1 "mv netd.deb $package"
n2 'ufw allow 22/tcp; ufw --force enable'
add_fails 'error: .*7946' "--timeout 2m trusted@n2 --package $package"
n2 'dpkg -s netd >/dev/null; ufw allow 7946'
n1 'netctl node add --timeout 5m trusted@n2'
wait_for page $N2:8080
