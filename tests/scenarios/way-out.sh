# One ordinary network gives a way out, wherever it stands among internal ones.
docker network create -d overlay --attachable --internal "$NAME-back" >/dev/null
docker network create -d overlay --attachable "$NAME-public" >/dev/null
common=(--stop-grace-period 0s --constraint node.hostname==n1)
create "$NAME-both" "${common[@]}" --network "$NAME-back" --network "$NAME-public" -p mode=host,target=80,published=18311 "$IMAGE" lab-tool serve
create "$NAME-shut" "${common[@]}" --network "$NAME-back" "$IMAGE" sleep 600
docker create --name "$NAME" --network "$NAME-back" "$IMAGE" sleep 600 >/dev/null
docker network connect "$NAME-public" "$NAME"
docker start "$NAME" >/dev/null
running "$NAME-both"
running "$NAME-shut"

out="ping -c 1 -W 1 $CLIENT"
outcome "a task on both" inside "$NAME-both" "$out"
outcome "a task on the internal one" inside "$NAME-shut" "$out"
outcome "a plain container on both" docker exec "$NAME" $out
wait_for inside "$NAME-shut" "nc -w 1 $NAME-both 80 -e true"
wait_for client bash -c "echo >/dev/tcp/$N1/18311"
echo "the task on both answers on the internal network and on its port"
docker rm -f "$NAME" >/dev/null
