# The driver options of a service's networks name its interfaces and set their sysctls.
for network in a b; do docker network create -d overlay "$NAME-$network" >/dev/null; done
docker network create -d bridge --scope swarm "$NAME-local" >/dev/null
option=driver-opt=com.docker.network.endpoint
create "$NAME" --init --network "name=$NAME-a,$option.ifname=front,$option.sysctls=net.ipv4.conf.IFNAME.log_martians=1" \
    --network "name=$NAME-b,\"$option.sysctls=net.ipv4.conf.IFNAME.arp_ignore=2,net.ipv4.neigh.IFNAME.ucast_solicit=7\"" "$IMAGE" lab-tool serve
create "$NAME-peer" --init --network "name=$NAME-a,driver-opt=unknown=1" \
    --network "name=$NAME-local,$option.ifname=lan,$option.sysctls=net.ipv4.conf.IFNAME.arp_ignore=1" "$IMAGE" sleep 999
running "$NAME"
running "$NAME-peer"
inside "$NAME" 'cd /proc/sys/net/ipv4; grep . conf/front/log_martians conf/front/arp_ignore; cat conf/eth*/arp_ignore neigh/eth*/ucast_solicit | grep "[27]"'
inside "$NAME-peer" 'cd /proc/sys/net/ipv4; grep -H . conf/lan/arp_ignore'
wait_for inside "$NAME-peer" "wget -qO- -T 2 http://$NAME"
"$(node_of "$NAME")" curl -s --unix-socket "$SOCKET" "http://docker/containers/$(container_of "$NAME")/stats?stream=0&one-shot=1" |
    jq -r '"counted: \(.networks.front.rx_bytes > 0)"'
