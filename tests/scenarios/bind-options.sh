# A read-only bind leaves the mounts below it writable on request, or insists that they are not.
mkdir -p "$DIR/d/sub"
n1 mount -t tmpfs tmpfs "$DIR/d/sub"
bind="type=bind,src=$DIR/d,readonly"
create "$NAME" --constraint node.hostname==n1 --init --mount "$bind,dst=/plain" --mount "$bind,dst=/top/,bind-recursive=writable" \
    --mount "$bind,dst=/all,bind-recursive=readonly,bind-propagation=rprivate" "$IMAGE" sleep 999
running "$NAME"
for path in /top/x /top/sub/x /all/sub/x /plain/sub/x; do
    outcome "writes $path" inside "$NAME" "touch $path"
done
n1 umount -l "$DIR/d/sub"
