# A stack's settings reach the container, and deploying it again unchanged replaces no task.
# Reports: moby/moby#25209, #30844, #30991, #31115, moby/swarmkit#3190, swarmpit/swarmpit#482, docker/for-linux#152.
echo sesame >key
cat >stack.yml <<END
version: "3.8"
services:
  app:
    image: $IMAGE
    command: sleep 600
    init: true
    environment: {B: two, A: one, EMPTY: ""}
    networks: [one, two]
    sysctls: {net.core.somaxconn: 1234}
    ulimits: {nofile: {soft: 1111, hard: 2222}, core: 0}
    secrets:
      - key
      - {source: ssh, target: /root/.ssh/id_rsa, mode: 0600}
      - {source: odd, target: decimal, mode: 400, uid: "999", gid: "998"}
    configs: [{source: key, target: /data/conf/app.conf}]
    deploy: {endpoint_mode: dnsrr}
networks: {one: {}, two: {}}
secrets: {key: {file: key}, ssh: {file: key}, odd: {file: key}}
configs: {key: {file: key}}
END
deploy() { docker stack deploy --detach --resolve-image never -c stack.yml "$NAME" >&2; }
deploy
running "${NAME}_app"
inside "${NAME}_app" 'stat -c "%n %a %u:%g" /run/secrets/key /root/.ssh/id_rsa /run/secrets/decimal /data/conf/app.conf
    cat /proc/sys/net/core/somaxconn; ulimit -Sn; ulimit -Hn; env | grep -E "^(A|B|EMPTY)=" | sort'
first=$(docker service ps -q "${NAME}_app")
deploy
deploy
docker service update --quiet --update-monitor 1s "${NAME}_app" >&2
outcome 'the task is the same' is "$first" docker service ps -q "${NAME}_app"
