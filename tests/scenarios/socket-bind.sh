# A plain container that binds Docker's socket sees the swarm through it.
ask='curl -s --unix-socket /docker.sock http://docker/nodes'
import_image n1 "$NAME" curl
nodes() { echo "$1: $(jq length) nodes"; }
for path in /var/run/docker.sock /run/docker.sock; do
    docker run --rm --network none -v "$path:/docker.sock:ro" "$NAME" $ask | nodes "-v $path"
    docker run --rm --network none --mount "type=bind,src=$path,dst=/docker.sock" "$NAME" $ask | nodes "--mount $path"
done
cat >compose.yml <<END
services:
  ask:
    image: $NAME
    network_mode: none
    command: $ask
    volumes: [/var/run/docker.sock:/docker.sock]
END
docker compose -p "$NAME" run --rm -T ask | nodes compose
