# A program that listens on one node does not keep a service from that host-mode port on another node.
n2 timeout 200 busybox httpd -f -p 8505 -h "$DIR" >/dev/null 2>&1 &
echo program >index.html
ask() { client curl -fsm 2 "http://$1:8505/"; }
wait_for ask "$N2"
outcome accepted create "$NAME" --constraint node.hostname==n1 -p mode=host,published=8505,target=80 --init "$IMAGE" \
    sh -c 'echo task >/index.html; httpd -f -p 80 -h /'
wait_for ask "$N1"
echo "n1: $(ask "$N1"), n2: $(ask "$N2")"
