# A task waits for a node that has its volume driver or its log driver.
create "$NAME-volume" --mount "type=volume,src=$NAME,dst=/data,volume-driver=absent" "${SLEEPER[@]}"
create "$NAME-log" --log-driver absent "${SLEEPER[@]}"
for service in volume log; do
    wait_for eval 'docker service ps "$NAME-$service" --format "{{.Error}}" | grep .'
    echo "$service: $(states "$NAME-$service" | grep -xE 'Pending|Rejected|Failed' | sort -u)"
done
