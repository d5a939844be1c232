//! Keys that Swarm's services have no counterpart for.

use anyhow::Result;
use lab::Lab;

use super::scene::{Scene, says};

const PROJECT: &str = "
name: shop
x-base: &base {image: $IMAGE, deploy: {update_config: {monitor: 500ms}}}
services:
  vpn:
    <<: *base
    environment: {WHO: $WHO}
    networks: [meet]
    ipc: shareable
    tmpfs: ['/own:${OPTION:-mode=1777}']
    gpus: [{count: 0}]
  app:
    <<: *base
    entrypoint: [sleep, '86400']
    network_mode: service:vpn
    pid: service:vpn
    ipc: service:vpn
    tmpfs: ['/own:uid=70,gid=71,mode=700']
    secrets: [empty, folder]
    configs: [folder]
networks: {meet: {name: meet.jitsi}}
secrets: {empty: {file: empty}, folder: {file: folder}}
configs: {folder: {file: folder}}
";
const ABSENT_BIND: &str = "
services:
  a:
    image: $IMAGE
    volumes: [{type: bind, source: ./absent, target: /a, bind: {create_host_path: false}}]
";

pub(super) fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    scene.write(".env", &format!("IMAGE={}\nWHO=one\n", scene.image))?;
    scene.write("compose.yaml", ABSENT_BIND)?;
    says(
        &scene.deploy("|| test -e absent || echo refused")?,
        &["/run/project/absent", "refused\n"],
    )?;

    scene.write("compose.yaml", PROJECT)?;
    scene.shell("touch empty; mkdir folder; echo page >folder/a")?.ok()?;
    says(&scene.deploy("")?.ok()?, &["shop_app, shop_vpn stay on n1"])?;
    for (script, expected) in [
        ("wget -qO- 127.0.0.1:7357 vpn.meet.jitsi:7357", "one\none"),
        ("grep -c httpd /proc/1/cmdline; cat /dev/shm/index.html", "1\none"),
        ("stat -c %u:%g:%a /own; stat -c %s /run/secrets/empty", "70:71:700\n0"),
        ("touch /folder/b || cat /folder/a /run/secrets/folder/a", "page\npage"),
    ] {
        scene.prints("shop_app.1", script, expected)?;
    }
    says(
        &scene.deploy("")?.ok()?,
        &["shop_app is unchanged", "shop_vpn is unchanged"],
    )?;
    scene.shell("echo WHO=two >>.env; echo OPTION=uid=70 >>.env")?.ok()?;
    scene.deploy("")?.ok()?;
    scene.prints("shop_vpn.1", "stat -c %u /own", "70")?;
    scene.prints("shop_app.1", "wget -qO- 127.0.0.1:7357", "two")
}
