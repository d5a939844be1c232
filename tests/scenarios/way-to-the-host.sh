# Tasks and their host reach each other by published ports and by the default gateway.
# Reports: moby/moby#25463, #34215, #35127, docker-archive/for-aws#7.
docker network create -d overlay "$NAME" >/dev/null
on_n1=(--constraint node.hostname==n1 --init)
create "$NAME-web" "${on_n1[@]}" --network "$NAME" -p mode=host,published=18301,target=80 "$IMAGE" lab-tool serve
create "$NAME-peer" "${on_n1[@]}" --network "$NAME" --cap-add NET_ADMIN "$IMAGE" sleep 600
create "$NAME-host" "${on_n1[@]}" --network host "$IMAGE" httpd -f -p 18302 -h /etc
for service in web peer host; do running "$NAME-$service"; done
wait_for client curl -sf -m 2 "http://$N1:18301/"
wait_for client curl -sf -m 2 "http://$N1:18302/group"

outcome 'the host by 127.0.0.1' n1 curl -sf -m 3 http://127.0.0.1:18301/
outcome 'the host by localhost' n1 curl -sf -m 3 http://localhost:18301/
outcome "a neighbour by the host's address" inside "$NAME-peer" "wget -qO- -T 3 http://$N1:18301/"
outcome "the task itself by the host's address" inside "$NAME-web" "wget -qO- -T 3 http://$N1:18301/"
outcome "a server of the host by its address" inside "$NAME-peer" "wget -qO- -T 3 http://$N1:18302/group"
outcome 'a server of the host by the default gateway' inside "$NAME-peer" \
    'wget -qO- -T 3 http://$(ip route | awk "/^default/ {print \$3}"):18302/group'
gateway=$(inside "$NAME-peer" 'ip route' | awk '/^default/ {print $3}')
outcome 'a published port by the default gateway' inside "$NAME-peer" "wget -qO- -T 3 http://$gateway:18301/"
outcome 'a route through it, as VPN clients add' inside "$NAME-peer" "ip route add $CLIENT via $gateway && ping -c 1 -W 3 $CLIENT"
