# Secrets and configs have unique names, and only their labels change. Only a config's content can be read back.
for kind in secret config; do
    echo one | docker $kind create --label "$NAME=a" "$NAME" - >/dev/null
    outcome "$kind, the name again" eval 'echo two | docker $kind create "$NAME" -'
    outcome "$kind, empty" eval ': | docker $kind create "$NAME-empty" -'
    send() {
        api "/${kind}s/$NAME" >now.json
        jq ".Spec | $1" now.json >spec.json
        api "/${kind}s/$NAME/update?version=$(jq .Version.Index now.json)" --json @spec.json -o /dev/null -w '%{http_code}'
    }
    echo "$kind, new label: $(send ".Labels[\"$NAME\"] = \"b\""), new content: $(send '.Data = "dHdv"'), new name: $(send '.Name = "other"')"
    echo "$kind, by label: $(docker $kind ls -f "label=$NAME=b" --format '{{.Name}}'), content: $(api "/${kind}s/$NAME" | jq .Spec.Data)"
done
