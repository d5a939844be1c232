# A service that names only its image is stored as sent. `insertDefaults` shows the defaults that apply.
jq -n --arg name "$NAME" --arg image "$IMAGE" '{Name: $name, TaskTemplate: {ContainerSpec: {Image: $image}}}' >spec.json
api /services/create --json @spec.json >&2
show() { api "/services/$NAME$1" | jq -cS '.Spec | .Mode, .UpdateConfig, .RollbackConfig, .TaskTemplate.RestartPolicy, .TaskTemplate.ContainerSpec.StopGracePeriod'; }
show ''
show '?insertDefaults=true'
