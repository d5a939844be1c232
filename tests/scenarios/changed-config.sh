# A stack with a changed config is refused, and deploys once the config has a new name.
deploy() {
    cat >stack.yml <<END
services:
  app: {image: "$IMAGE", configs: [site], deploy: {replicas: 0, endpoint_mode: dnsrr}}
configs:
  site: {file: site, name: $NAME-$1}
END
    docker stack deploy --detach --resolve-image never -c stack.yml "$NAME"
}
echo one >site
outcome first deploy 1
echo two >site
deploy 1 2>&1 | grep -o 'only updates to Labels are allowed'
outcome renamed deploy 2
