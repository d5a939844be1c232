# All of netd's daemons take under 100 MiB on a manager of 1 GB with ten containers.
n1 'umask 077; head -c 24 /dev/urandom | base64 >/etc/netd/ui-token; systemctl start netd-ui'
# In stages, since ten starts at once would starve an emulated CPU.
for count in 4 7 10; do
    n1 "docker service scale --detach shop_web=$count >/dev/null"
    wait_for is $count n1 'pgrep -cx httpd'
done
wait_for is 10/10 replicas shop_web
n1 'grep MemTotal /proc/meminfo'
n1 'for unit in netd netd-run netd-docker-api netd-docker-driver netd-ui; do
    sizes=$(grep -E "^(Rss|Pss):" /proc/$(systemctl show -P MainPID $unit)/smaps_rollup)
    echo $unit $sizes
done' | awk '
    function show(name, pss, rss) { printf "  %-20s PSS %5.1f MiB, RSS %5.1f MiB\n", name, pss / 1024, rss / 1024 }
    { show($1, $6, $3); pss += $6; rss += $3 }
    END { show("all daemons", pss, rss); exit pss >= 100 * 1024 }'
