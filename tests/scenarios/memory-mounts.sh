# Mounts of type tmpfs have their options, also on /run and beside a secret.
# Reports: moby/moby#28335, #29070, portainer/portainer#1181.
echo sesame | docker secret create "$NAME" - >/dev/null
create "$NAME" --init --secret "$NAME" --read-only \
    --mount type=tmpfs,target=/run \
    --mount type=tmpfs,target=/small,tmpfs-size=1M,tmpfs-mode=700 \
    --mount "type=volume,source=$NAME,target=/run/secrets-local,volume-opt=type=tmpfs,volume-opt=device=tmpfs" \
    "$IMAGE" sleep 600
running "$NAME"
inside "$NAME" 'cat /run/secrets/*; stat -c %a /small; df -k /small | awk "END {print \$2}"
    for folder in /run /small /run/secrets-local /tmp /dev/shm; do
        echo "$folder $(stat -f -c %T $folder | grep tmpfs) $(touch $folder/x 2>/dev/null && echo writable)"
    done'
