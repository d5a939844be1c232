# The kernel's WireGuard works behind firewalld. Neither the switch to it nor a reload of firewalld costs a request.
# All tasks of `web` run on n1, so a request to n2 crosses the wire.
start_requests $N2:8080
wait_for grep -q '^client' requests
n1 'netctl cluster update encryption=on --timeout 5m'
no_request_failed
both 'nsenter --net=/run/netd/tunnel ip -o link show type wireguard | grep nw0'
markers >plain-markers
(($(<plain-markers) > 0))

survives_neighbours $N2:8080
n2 'engine exec $(engine ps -q) wget -qO- -T 20 http://web/cgi-bin/who'
still_encrypted
doctor_passes
