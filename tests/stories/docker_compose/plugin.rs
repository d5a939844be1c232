//! Files that only the real Compose can read.

use anyhow::{Context, Result, ensure};
use lab::{Lab, Tool};
use serde_json::Value;

use super::scene::{Scene, TESTDATA, is_refused_at_once, says};
use crate::docker_stacks::cluster::check_no_objects;

const BASE: &str = "services: {base: {image: $IMAGE, deploy: {update_config: {monitor: 500ms}}}}";
const DB: &str = "services: {db: {extends: {file: base.yaml, service: base}, environment: {WHO: $WHO}}}";
const MAIN: &str = "
name: shop
include: [db.yaml]
x-base: &base {extends: {file: base.yaml, service: base}}
services:
  web.test:
    <<: *base
    build: .
    scale: 2
    mem_limit: 64m
    cpus: 0.5
    shm_size: 8m
    devices: ['/dev/fuse:/dev/mine']
    security_opt: ['no-new-privileges:true']
    ports: ['127.0.0.1:8080:7357']
    secrets: [key]
    depends_on: {db: {condition: service_started, restart: true}}
  agent: {<<: *base, network_mode: host, profiles: [more]}
  alone: {<<: *base, network_mode: none, profiles: [more]}
  once: {<<: *base, entrypoint: [echo, $WHO]}
secrets:
  key: {environment: KEY}
";

pub(super) fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    for (name, content) in [
        ("compose.yaml", MAIN),
        (
            "compose.override.yaml",
            "services: {web.test: {environment: {WHO: web}}}",
        ),
        ("base.yaml", BASE),
        ("db.yaml", DB),
        (".env", &format!("IMAGE={}\nWHO=one\nKEY='a$b\nWHO=c'\n", scene.image)),
    ] {
        scene.write(name, content)?;
    }
    bad_files_change_nothing(&scene).context("bad files")?;
    scene.deploy("--profile more")?.ok()?;
    keys_have_their_effect(&scene).context("the first deployment")?;
    change_to_compose_5(&scene)?;
    a_dependant_restarts(&scene).context("deploying again")?;
    scene.shell("netctl stack rm shop")?.ok()?;
    check_no_objects(scene.manager)
}

/// The lab's hosts start with Debian's release.
fn change_to_compose_5(scene: &Scene) -> Result<()> {
    let install = "ln -sf $1 $DOCKER_CONFIG/cli-plugins/docker-compose";
    scene.manager.script(install, &[&Tool::Compose.find()?])?;
    let printed: Value = scene
        .shell(&format!(
            "docker compose -f {TESTDATA}/project.yaml config --format json"
        ))?
        .json()?;
    let stored: Value = std::fs::read_to_string(format!("{TESTDATA}/project.json"))?.parse()?;
    ensure!(printed == stored, "project.json is outdated: {printed:#}");
    Ok(())
}

fn bad_files_change_nothing(scene: &Scene) -> Result<()> {
    for (service, words) in [
        ("{image: a, depends_on: [a]}", "cycle detected"),
        ("{build: .}", "image: REGISTRY/a"),
        ("{build: ., image: '${IMAGE}0'}", "push a"),
        ("{image: $IMAGE, devices: [/dev/absent]}", "/dev/absent"),
    ] {
        scene.write("bad.yaml", &format!("services: {{a: {service}}}"))?;
        let output = scene.deploy("-c compose.yaml -c bad.yaml")?;
        is_refused_at_once(&output, words)?;
    }
    check_no_objects(scene.manager)
}

fn keys_have_their_effect(scene: &Scene) -> Result<()> {
    for (script, expected) in [
        ("cat /run/secrets/key", "a$b\nWHO=c"),
        ("wget -qO- db:7357 web.test:7357", "one\nweb"),
        ("stat -c %t:%T /dev/mine", "a:e5"),
        ("grep -c 'shm.*size=8192k' /proc/mounts", "1"),
        ("grep NoNewPrivs /proc/1/status", "NoNewPrivs:\t1"),
    ] {
        scene.prints("shop_web-test.2", script, expected)?;
    }
    scene.prints("shop_agent.1", "ip -4 address | grep -c ' 198.18.0.[0-9]*/24'", "1")?;
    scene.prints("shop_alone.1", "wget -qO- db:7357 || echo alone", "alone")?;
    let limits = "docker inspect -f '{{.HostConfig.Memory}} {{.HostConfig.NanoCpus}}' $(docker ps -qf name=web-test)";
    says(&scene.shell(limits)?, &["67108864 500000000"])?;
    says(&scene.shell("curl -sSm 9 127.0.0.1:8080")?, &["web"])?;
    let outside = scene
        .lab
        .client()?
        .sh(&format!("curl -sm 2 {}", scene.manager.at(8080)))?;
    ensure!(!outside.success(), "the port is open to other hosts");
    Ok(())
}

fn a_dependant_restarts(scene: &Scene) -> Result<()> {
    says(
        &scene.deploy("")?.ok()?,
        &["shop_db is unchanged", "shop_web-test is unchanged"],
    )?;
    scene.prints("shop_web-test.1", "touch /tmp/old", "")?;
    scene.shell("sed s/=one/=two/ .env >two.env")?.ok()?;
    let lines = [
        "db would be updated: env.WHO",
        "web-test would be restarted",
        "agent would be removed",
    ];
    says(&scene.deploy("--env-file two.env --prune --dry-run")?.ok()?, &lines)?;
    scene.deploy("--env-file two.env --prune")?.ok()?;
    scene.prints("shop_web-test.1", "ls /tmp; wget -qO- db:7357", "two")?;
    scene.shell("echo KEY=new >>two.env")?.ok()?;
    says(
        &scene.deploy("--env-file two.env")?.ok()?,
        &["secret shop_key.v2 is created"],
    )?;
    scene.prints("shop_web-test.1", "cat /run/secrets/key", "new")
}
