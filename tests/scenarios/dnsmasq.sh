# dnsmasq serves a published port 53, forwards to the container's resolver, and is the resolver of another service.
# Needs: programs
docker network create -d overlay "$NAME" >/dev/null
create "$NAME-web" --network "$NAME" --init "$IMAGE" sleep 600
create "$NAME" --network "$NAME" --constraint node.hostname==n2 --init \
    -p mode=host,published=53,target=53,protocol=udp -p mode=host,published=53,target=53 \
    programs:1 dnsmasq --keep-in-foreground --no-resolv --server=127.0.0.11 --address=/shop.test/192.0.2.7
create "$NAME-user" --network "$NAME" --constraint node.hostname==n1 --dns "$N2" --init "$IMAGE" sleep 600
ask() { client dig +short +time=2 +tries=1 "@$N2" "$@"; }
wait_for is 192.0.2.7 ask shop.test
echo "by TCP: $(ask +tcp shop.test)"
running "$NAME-web"
wait_for is "$(inside "$NAME-web" 'hostname -i')" ask "$NAME-web"
echo 'it forwards the names of services'
running "$NAME-user"
inside "$NAME-user" 'nslookup -type=a shop.test.' | grep -F 192.0.2.7
