# Tasks get the resolver settings of daemon.json, unless their service has its own. They may edit /etc/resolv.conf.
# Needs: own cluster
# Nodes: 1
# Engine: {"dns": ["198.18.0.1"], "dns-search": ["corp.example"], "dns-opts": ["ndots:2"]}
n1 sh -c 'echo "nameserver 127.0.0.1" >/etc/resolv.conf'
switch timeout 120 lab-tool names --listen "$SWITCH:53" --v4 192.0.2.77 >&2 &
client timeout 120 lab-tool names --listen "$CLIENT:53" --v4 192.0.2.88 >&2 &
docker network create -d overlay app >/dev/null
create plain --network app "$IMAGE" sleep 600
create own --network app --read-only --dns "$CLIENT" --dns-search own.example --dns-option timeout:1 "$IMAGE" sleep 600
for service in plain own; do
    running $service
    echo "$service:"
    inside $service 'grep ^search /etc/resolv.conf; grep ^options /etc/resolv.conf | tr " " "\n" | sort'
    inside $service 'nslookup -type=a www.example.org. | grep -o "192\.0\.2\..*"'
    outcome "may edit" inside $service 'echo "options rotate" >>/etc/resolv.conf'
done
