# A service moves from Swarm's ingress to netd under requests, as docs/guides/from-swarm.md says, and none fails.
both 'ufw disable; rm /etc/docker/daemon.json; systemctl restart docker'
start_swarm
for_both install_netd
both 'netd-run setup-docker | grep "swarm mode forbids"'
join_beside_swarm
hand_over
