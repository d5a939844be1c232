# A purge ends the tasks, and leaves nothing of netd in the kernel.
n2 'docker rm -f guest'
for node in n2 n1; do
    $node 'apt-get purge -qq -y netd >/dev/null'
    wait_for is '' $node 'engine ps -q'
    is '' $node "{ ip -o link; nft list tables; iptables-save; ls /sys/fs/bpf /var/lib; } | grep -E ': n[xv]|netd(\$|:|-[in])|NETD-'"
    wait_for is '' $node 'ss -Hlun sport = :7947'
done
