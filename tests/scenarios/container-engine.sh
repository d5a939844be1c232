# Tasks follow the engine's default runtime and its log options.
# Needs: own cluster
# Nodes: 1
# Engine: {"default-runtime": "noting", "runtimes": {"noting": {"path": "/bin/sh", "runtimeArgs": ["/run/noting", "--note"]}}, "log-opts": {"max-size": "3m", "max-file": "7"}}
cat >noting <<EOF
for word; do case \$word in --note | create | start | exec) echo \$word >>$DIR/calls ;; esac; done
shift
exec runc "\$@"
EOF
n1 cp "$DIR/noting" /run/noting
create "$NAME" --init "$IMAGE" sleep 999
running "$NAME"
inside "$NAME" true
echo "the runtime got: $(sort -u calls | xargs)"
docker inspect "$(container_of "$NAME")" --format '{{json .HostConfig.LogConfig}}'

create "$NAME-remote" --init --log-driver syslog --log-opt "syslog-address=udp://$CLIENT:5514" --log-opt cache-disabled=true \
    "$IMAGE" sleep 999
running "$NAME-remote"
explained() { docker service logs "$NAME-remote" 2>&1 | grep -c 'does not support reading'; }
[ "$ORCHESTRATOR" = swarm ] || wait_for is 1 explained
# A copy that went on trying would have repeated itself by now.
overtake n1
echo "notes that the log cannot be read: $(explained)"
