# An update swaps a secret and a config under the same file names. Neither can be removed while a service uses it.
for kind in secret config; do
    for version in 1 2; do echo "$kind $version" | docker $kind create "$NAME-$version" - >/dev/null; done
done
create "$NAME" --update-monitor 1s --secret "src=$NAME-1,target=key" --secret "src=$NAME-1,target=/etc/again" \
    --config "src=$NAME-1,target=/conf" "${SLEEPER[@]}"
running "$NAME"
inside "$NAME" 'cat /run/secrets/key /etc/again /conf'
for kind in secret config; do outcome "remove the $kind in use" docker $kind rm "$NAME-1"; done
update "$NAME" --secret-rm "$NAME-1" --secret-add "src=$NAME-2,target=key" --config-rm "$NAME-1" --config-add "src=$NAME-2,target=/conf"
updated "$NAME"
inside "$NAME" 'cat /run/secrets/key /etc/again /conf'
for kind in secret config; do outcome "remove the former $kind" docker $kind rm "$NAME-1"; done
outcome "a rollback that needs them" docker service rollback --detach "$NAME"
