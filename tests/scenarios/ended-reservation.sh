# A task that has ended for good no longer holds its reservation.
flags=(--constraint node.hostname==n1 --reserve-memory $(($(docker node inspect n1 --format '{{.Description.Resources.MemoryBytes}}') * 6 / 10)))
create "$NAME-ended" "${flags[@]}" --restart-condition none "$IMAGE" true
wait_for is 1 count "$NAME-ended" Complete
create "$NAME-next" "${flags[@]}" "${SLEEPER[@]}"
running "$NAME-next"
echo "the next one runs"
