# An encrypted node reboots without a drain. No request fails, its tasks stop as they ask, and finished work is not repeated.
n2 'mkdir /data'
on_n2='--detach --quiet --no-resolve-image --constraint node.hostname==n2 --mount type=bind,source=/data,target=/data'
n1 "docker service create --name seed $on_n2 --restart-condition none web:1 sh -c 'echo ran >>/data/seed'
    docker service create --name polite $on_n2 --stop-signal SIGQUIT --stop-grace-period 60s web:1 sh -c \
        'trap \"sleep 5; echo stopped >>/data/polite; exit\" QUIT; echo started >>/data/polite; while :; do sleep 2; done'"
wait_for is started n2 'cat /data/polite'
wait_for n1 'docker service ps seed | grep Complete'
n1 'docker service ps shop_web -f desired-state=running | grep -qw n2'

boot=$(n2 'cat /proc/sys/kernel/random/boot_id')
start_requests $N1:8080
n2 'systemctl reboot --no-block' || true
wait_for n2 "! grep -q $boot /proc/sys/kernel/random/boot_id"
say 'n2 is back'
wait_for is $'started\nstopped\nstarted' n2 'cat /data/polite'
wait_for is 2/2 replicas shop_web
wait_for page $N2:8080
no_request_failed
is ran n2 'cat /data/seed'
is '' n2 'journalctl -b -q -u netd -u netd-run -p warning -g "endpoint rm"'
n1 'docker service rm seed polite'
n2 'docker start guest'
still_encrypted
