# A firewall that is enabled afterwards leaves the cluster working, and its deny rules hold. Encryption goes on behind it.
both 'for port in 22/tcp 2377/tcp 7946; do ufw allow $port; done >/dev/null; ufw --force enable'
for node in $N1 $N2; do
    wait_for page $node:8080
done
wait_for n2 'docker exec guest wget -qO- -T 20 http://inner/cgi-bin/who'
say 'answered behind ufw'

n1 "ufw route deny from $CLIENT"
PAGE_SECONDS=8 wait_for refused page $N1:8080
page $N2:8080
n1 "ufw route delete deny from $CLIENT"
wait_for page $N1:8080

# The kernel loads its module for the sandboxed netd, and netd opens the port in ufw.
start_requests $N1:8080
wait_for grep -q '^client' requests
n1 'netctl cluster update encryption=on --timeout 5m'
no_request_failed
both 'nsenter --net=/run/netd/tunnel ip -o link show type wireguard | grep nw0'
markers >plain-markers
(($(<plain-markers) > 0))
wait_for n2 'docker exec guest wget -qO- -T 20 http://inner/cgi-bin/who'
still_encrypted
