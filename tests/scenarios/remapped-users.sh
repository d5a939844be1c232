# With userns-remap, a task's root is nobody on the host, but owns its network, its secrets and its files.
# Needs: own cluster
# Nodes: 1
# Engine: {"userns-remap": "nobody:nogroup"}
docker network create -d overlay app >/dev/null
echo sesame | docker secret create word - >/dev/null
create web --init --network app -p mode=host,published=8080,target=80 --cap-add NET_ADMIN --sysctl net.core.somaxconn=777 \
    --secret source=word,uid=7,gid=8,mode=0400 --mount "type=bind,src=$DIR,dst=/d" --restart-delay 1ms "$IMAGE" lab-tool serve
create peer --init --network app "$IMAGE" sleep 999
running web
running peer
inside web 'cat /proc/self/uid_map /proc/self/gid_map | xargs; cat /proc/sys/net/core/somaxconn /run/secrets/word; touch /d/file
    stat -c "%n %u:%g" /run/secrets/word /etc/hosts /etc/resolv.conf'
stat -c 'on the host: %u:%g' file
wait_for client curl -sf -m 2 "http://$N1:8080/"
wait_for inside peer 'wget -qO- -T 2 http://web'
outcome ping inside peer 'ping -c 1 -W 9 web'
outcome "changes its network" inside web 'ip address add 192.0.2.1/32 dev lo'
outcome "does so without NET_ADMIN" inside peer 'ip address add 192.0.2.1/32 dev lo'

docker kill "$(container_of web)" >/dev/null
wait_for inside web 'stat -c %u:%g /run/secrets/word | grep -x 7:8'
wait_for inside peer 'wget -qO- -T 2 http://web'
docker service rm web peer >/dev/null
wait_for is 0 n1 grep -cE '(web|peer)\.1.* nsfs' /proc/mounts
