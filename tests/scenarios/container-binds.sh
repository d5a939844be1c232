# A read-only bind is read-only throughout, and a writable one stays writable.
mkdir -p "$DIR/d/sub"
n1 mount -t tmpfs tmpfs "$DIR/d/sub"
create "$NAME" --constraint node.hostname==n1 --init \
    --mount "type=bind,source=$DIR/d,target=/ro,readonly" --mount "type=bind,source=$DIR/d,target=/rw" "$IMAGE" sleep 999
running "$NAME"
for path in /ro/x /ro/sub/x /rw/sub/x; do
    outcome "writes $path" inside "$NAME" "touch $path"
done
n1 umount -l "$DIR/d/sub"
