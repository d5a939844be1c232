# The same encrypted cluster on eBPF: published ports, names, and a rule of the host's firewall that holds at those ports.
switch_to_ebpf
wait_for is 2 nodes_on ebpf
for node in $N1 $N2; do
    wait_for page $node:8080
    page $node:8080 | grep "^client .*$CLIENT"
done
wait_for n2 'docker exec guest wget -qO- -T 20 http://inner/cgi-bin/who'
still_encrypted

n1 "ufw route deny from $CLIENT"
PAGE_SECONDS=8 wait_for refused page $N1:8080
page $N2:8080
n1 "ufw route delete deny from $CLIENT"
wait_for page $N1:8080
