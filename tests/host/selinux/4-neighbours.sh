# A reload of firewalld and a restart of NetworkManager cost no request, and take nothing away from netd.
floating=198.18.0.80
n1 "netctl address add $floating --constraint node.hostname==n2"
wait_for page $floating:8080

# The package's file matches netd's devices, and none with a similar name.
both 'ip link add nvlink012345 type dummy; ip link add nvf123456789 type dummy'
for node in n1 n2; do
    wait_for is nvlink012345 managed_devices $node
done
both 'ip link del nvlink012345; ip link del nvf123456789'

survives_neighbours $floating:8080
n2 'engine exec $(engine ps -q) wget -qO- -T 20 http://web/cgi-bin/who'

# This removes every address that the profile lacks, and netd puts its own back.
n2 'nmcli device reapply ens3'
wait_for page $floating:8080
doctor_passes
