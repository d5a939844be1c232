# Tasks keep a removed network until they have stopped. Their containers have the events connect and disconnect.
began=$(date +%s)
docker network create -d overlay "$NAME" >/dev/null
create "$NAME-db" --constraint node.hostname==n2 --network "$NAME" --stop-signal SIGWINCH --stop-grace-period 7s "$IMAGE" lab-tool serve
running "$NAME-db"
cat >app.sh <<END
trap 'sleep 4; wget -qO- -T 2 http://\$db >/dev/null; echo \$? >/shared/status; exit' TERM
until db=\$(nslookup -type=a $NAME-db. | sed -n 's/^Address: \(10\..*\)/\1/p' | grep .); do sleep 0.2; done
touch /shared/ready
sleep 99 & wait
END
create "$NAME-app" --constraint node.hostname==n1 --network "$NAME" --mount "type=bind,src=$DIR,dst=/shared" "$IMAGE" sh /shared/app.sh
wait_for test -e ready
container=$(docker inspect "$(container_of "$NAME-app")" --format '{{.ID}}')
docker service rm "$NAME-app" "$NAME-db" >/dev/null
outcome "network rm" docker network rm "$NAME"
outcome "it returns before the task has stopped" test ! -e status
wait_for test -s status
echo "the task's last request: $(cat status)"

events() {
    docker events --since "$began" --until 0s -f type=network -f scope=local \
        --format '{{.Action}} {{.Actor.Attributes.name}} {{.Actor.Attributes.type}} {{.Actor.Attributes.container}}' |
        grep "overlay $container" | cut -d' ' -f1-3
}
wait_for is 2 eval 'events | wc -l'
events
wait_for docker network create -d overlay "$NAME"
docker network rm "$NAME" >/dev/null
