# One update may change both the version and the number of replicas.
create "$NAME" --replicas 1 -e V=1 --update-monitor 1s "${SLEEPER[@]}"
running "$NAME"
update "$NAME" --replicas 3 --env-add V=2
updated "$NAME"
running "$NAME" 3
progress "$NAME"
update "$NAME" --replicas 2 --env-add V=3
updated "$NAME"
running "$NAME" 2
progress "$NAME"
