# install.sh installs n2. From there, `netctl setup` makes a cluster, and installs n1 anew. install.sh then puts n1 on
# the repository too, under its running task.
serve_release
n2 "curl -fsS $SITE/install.sh | sh" | tail -2
n1 'apt-get purge -qq -y netd >/dev/null; rm /etc/apt/sources.list.d/netd.sources /etc/apt/keyrings/netd.asc'

n2 'ssh-keygen -q -t ed25519 -N "" -f .ssh/id_ed25519; ssh-keyscan -T 60 -t ed25519 n1 >.ssh/known_hosts'
n2 'cat .ssh/id_ed25519.pub' | n1 'cat >>.ssh/authorized_keys'
status=0
n2 'netctl setup --yes --set node-grace=10m --timeout 5m root@n1' </dev/null || status=$?
# 5 means that a check of the doctor has failed, as on a busy emulated CPU. `doctor_passes` repeats them.
((status == 0 || status == 5))
doctor_passes
n2 'netctl service create web --mode global --image web:1 --init -p 8080:80 --timeout 5m'
wait_for page $N1:8080

task=$(n1 'engine ps -q -f label=netd.task')
n1 "curl -fsS $SITE/install.sh | sh" | tail -1
is /usr/bin/netd n1 'readlink /proc/$(systemctl show --value -p MainPID netd)/exe'
is "$task" n1 'engine ps -q -f label=netd.task'
wait_for page $N1:8080
