# An image's failing health check keeps its task from running, unless the service turns the check off.
import_image n1 "$REGISTRY/$NAME:1" busybox 'HEALTHCHECK --interval=1s --retries=900 CMD false'
flags=(--constraint node.hostname==n1 --init)
create "$NAME-on" "${flags[@]}" "$REGISTRY/$NAME:1" sleep 999
create "$NAME-off" "${flags[@]}" --no-healthcheck "$REGISTRY/$NAME:1" sleep 999
running "$NAME-off"
wait_for is 1 count "$NAME-on" Starting
overtake n1
echo "on: $(states "$NAME-on"), off: $(states "$NAME-off")"
