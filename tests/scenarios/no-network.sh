# Services without a network do not resolve each other. On one node they do reach each other's addresses.
for service in a b; do
    create "$NAME-$service" --constraint node.hostname==n1 --stop-grace-period 0s --hostname "$NAME-host-$service" "$IMAGE" lab-tool serve
done
running "$NAME-a"
running "$NAME-b"
address=$(inside "$NAME-b" 'hostname -i')
wait_for inside "$NAME-a" "nc -w 1 $address 80 -e true"
echo "the address: yes"
for name in "$NAME-b" "tasks.$NAME-b" "$NAME-host-b"; do
    outcome "$name" inside "$NAME-a" "timeout 1 nslookup -type=a $name. | grep -F $address"
done
outcome "a way out" inside "$NAME-a" "ping -c 1 -W 1 $CLIENT"
