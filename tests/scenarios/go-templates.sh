# Settings, secrets and configs take Go's templates, with the id of each task.
printf hunter2 | docker secret create "$NAME-password" - >&2
docker config create --template-driver golang "$NAME-site" - >&2 <<'END'
{{define "pair"}}<{{.}}>{{end -}}
{{range $key, $value := .Service.Labels}}{{$key}}={{template "pair" $value}} {{end}}
{{with secret "password"}}{{. | printf "%q"}} has {{len .}}{{end}} {{env "ROLE" | urlquery}}
{{.Task.ID}} {{.Task.Name}}
END
printf '{{.Task.ID}}\n' | docker secret create --template-driver golang "$NAME-id" - >&2
create "$NAME" --init --restart-delay 0s --label b=2 --label a=1 \
    --secret "source=$NAME-password,target=password" --secret "source=$NAME-id,target=id" --config "source=$NAME-site,target=/site" \
    --env 'ROLE={{if eq .Task.Slot "1"}}first one{{else}}other{{end}}' \
    --env 'JOINED={{join "-" .Service.Name .Task.Slot}}[{{index .Service.Labels "none" | printf "%s"}}]' \
    --hostname 'h{{printf "%02s" .Task.Slot}}-{{printf "%.6s" .Task.ID}}' \
    "$IMAGE" sh -c 'until [ -e /tmp/end ]; do sleep 0.1; done'

show() {
    running "$NAME"
    id=$(docker service ps -q --no-trunc -f desired-state=running "$NAME")
    inside "$NAME" 'echo $ROLE $JOINED; hostname; cat /site /run/secrets/id' | sed "s/$id/ID/g; s/${id:0:6}/SHORT/"
}
show
inside "$NAME" 'touch /tmp/end'
wait_for is 1 count "$NAME" Complete
show
outcome "unknown field" create "$NAME-bad" --env 'A={{if .Colour}}{{end}}' "$IMAGE" true
