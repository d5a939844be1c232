# The guests form a Swarm, and run the probes through which tests/behaviours records its answers.
wait_for_boot
# An emulated CPU that starts containers can miss the default heartbeat of 5 s.
join=$(n1 "engine swarm init --advertise-addr $N1 --dispatcher-heartbeat 2m" | grep -o 'swarm join --token .*')
n2 "engine $join"
for node in n1 n2; do
    $node 'cat >probe.py; systemd-run --quiet python3 -S "$PWD/probe.py" host' <"${BASH_SOURCE%/*}/../../behaviours/probe.py"
done
