# A service moves from Swarm's ingress to netd on eBPF, and no request fails.
n2 'netctl cluster leave'
n1 'netctl cluster leave'
for node in n1 n2; do
    wait_for is '' $node 'engine ps -q'
done
switch_to_ebpf
# The service netd has opened Swarm's ports. These are netd's beside it.
both 'firewall-cmd --quiet --permanent --add-port={12377/tcp,17946/tcp,17946/udp,14789/udp}; firewall-cmd --quiet --reload'
# Swarm mode forbids the live-restore that `setup-docker` has turned on.
both 'sed -i "s/\"live-restore\": true/\"live-restore\": false/" /etc/docker/daemon.json; systemctl restart docker'
start_swarm
join_beside_swarm
wait_for is 2 nodes_on ebpf
hand_over

survives_neighbours $N2:8090
doctor_passes
