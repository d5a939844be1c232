# Prints the path MTU that the kernel remembers after it is told of one of 1252 bytes. Needs a new network namespace,
# which plays the router too: a datagram leaves by `out`, returns at `in`, and is too big for the route of table 7.
set -eu
ip link set lo up
ip link add name out type veth peer name in address 02:00:00:00:00:01
ip link set dev out up
ip link set dev in up
ip address add 198.18.0.1/24 dev out
ip neighbour add 198.18.0.2 lladdr 02:00:00:00:00:01 dev out
ip rule add iif in table 7
ip route add default dev out table 7 mtu lock 1252

cd /proc/sys/net/ipv4
echo 1 >ip_forward
echo 1 >conf/in/accept_local
echo 0 >conf/in/rp_filter
echo 0 >conf/all/rp_filter

head -c 1400 /dev/zero >/dev/udp/198.18.0.2/9
ip route get 198.18.0.2
