# Only the restarts within the window count as attempts.
for window in 1s 1h; do
    create "$NAME-$window" --constraint node.hostname==n1 --restart-max-attempts 1 --restart-delay 100ms --restart-window $window \
        --mount "type=bind,src=$DIR,dst=/d" "$IMAGE" sh -c "echo >>/d/$window; sleep 3; false"
done
wait_for is 2 count "$NAME-1h" Failed
wait_for awk 'END {exit NR < 4}' 1s
echo "a short window: it goes on; a long one: $(lines 1h) runs"
