# Constraints see the labels of the engines, and containers get their generic resources.
# Needs: own cluster
# Nodes: 1
# Engine: {"labels": ["Disk=ssd"], "node-generic-resources": ["gpu=first", "gpu=second", "seat=3"]}
wait_for is ssd docker node inspect n1 --format '{{.Description.Engine.Labels.Disk}}'
docker node inspect n1 --format '{{.Description.Engine.EngineVersion}}'
docker node inspect n1 --format '{{range .Description.Engine.Plugins}}{{println .Type .Name}}{{end}}' | grep -E 'json-file|local|overlay'
docker node inspect n1 --format '{{range .Description.Resources.GenericResources}}{{println (json .)}}{{end}}' | sort
for label in Disk=ssd Disk=hdd; do
    echo "$label:" $(docker node ls -f "label=$label" --format '{{.Hostname}}')
done

report=(--init --mount "type=bind,source=$DIR,target=/out" "$IMAGE" sh -c)
create ssd --constraint engine.labels.Disk==SSD --placement-pref spread=engine.labels.Disk "$IMAGE" sleep 600
create hdd --constraint engine.labels.Disk==hdd "$IMAGE" sleep 600
create gpus --replicas 2 --generic-resource gpu=1 "${report[@]}" 'echo $DOCKER_RESOURCE_GPU >>/out/gpus; exec sleep 600'
create seats --replicas 2 --generic-resource seat=2 "${report[@]}" 'echo $DOCKER_RESOURCE_SEAT >>/out/seats; exec sleep 600'
running gpus 2
create both --generic-resource gpu=2 "${report[@]}" 'echo $DOCKER_RESOURCE_GPU >>/out/both; exec sleep 600'
running ssd
running seats
for service in hdd seats both; do wait_for is 1 count $service Pending; done
wait_for is 2 lines gpus
wait_for is 1 lines seats
sort gpus seats

docker service rm gpus >&2
wait_for is 1 lines both
tr , '\n' <both | sort
