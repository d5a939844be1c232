# After a power cut, a global service runs on the node again, and reaches its peer.
# Needs: own cluster
docker network create -d overlay app >/dev/null
create web --mode global --network app "$IMAGE" lab-tool serve
running web 2
crash n2
boot n2
peers() { n2 docker exec "$(container_of web n2)" nslookup -type=a tasks.web. | grep -c '^Address: 10\.'; }
wait_for is 2 peers
echo "peers: $(peers)"
