# n1 runs a service on the previous release. n2 has no netd.
wait_for_boot
import_image
n1 'cat >netd.deb' <"$INPUTS/previous.deb"
n1 'apt-get install -qq -y ./netd.deb >/dev/null; netd-run setup-docker --live-restore'
n1 'netctl cluster init --set node-grace=10m >/dev/null
    netctl service create web --mode global --image web:1 --init -p 8080:80 --timeout 5m'
wait_for page $N1:8080
say "$(n1 'netd --version') serves"
