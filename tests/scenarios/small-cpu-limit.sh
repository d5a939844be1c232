# A CPU limit below the kernel's smallest quota is accepted, and shown as given.
for limit in 0.0004 0.004; do
    outcome "a limit of $limit" create "$NAME" --replicas 0 --limit-cpu $limit "$IMAGE" true
done
docker service inspect "$NAME" --format '{{.Spec.TaskTemplate.Resources.Limits.NanoCPUs}}'
