//! The life of a real PostgreSQL database, with a client that records each committed row.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::containers::crash;
use tests::stores::{Client, Store};
use tests::tasks_of;

use super::scene::{Scene, is_refused_at_once};

const LIMIT: Duration = Duration::from_secs(120);

const PROJECT: &str = r#"
name: shop
services:
  db:
    image: IMAGE
    restart: always
    stop_signal: SIGINT
    environment: {RELEASE: "${RELEASE:-1}"}
    ports: ["5432:5432"]
    volumes: ["data:/data"]
volumes:
  data:
"#;

#[test]
#[ignore = "lane docker"]
fn no_committed_row_is_lost() {
    tests::in_lab("database-life", 3, story);
}

fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    let (n1, n3) = (scene.manager, lab.host("n3")?);
    n3.netctl("cluster leave")?.ok()?;
    let image = scene.image.replace("idle", "postgres");
    Store::Postgres.import_image(n1, &scene.image, &image, &[])?;
    n1.docker(&format!("push {image}"))?.ok()?;
    scene.write("compose.yaml", &PROJECT.replace("IMAGE", &image))?;
    scene.shell("docker compose up -d")?.ok()?;
    let addresses: Vec<String> = lab.nodes().iter().map(|node| node.at(5432)).collect();
    let client = Client::start(lab.client()?, Store::Postgres, &addresses)?;
    client.check("compose up")?;

    is_refused_at_once(&scene.deploy("")?, "docker compose")?;
    let refused = n1.netctl("volume move shop_data n2")?;
    ensure!(refused.stderr.contains("which netd does not run"), "{refused:?}");
    let refused = n1.netctl(&format!(
        "service create two --image {image} --with-registry-auth --mount type=volume,source=shop_data,target=/data"
    ))?;
    ensure!(refused.stderr.contains("writes to the volume"), "{refused:?}");
    // The steps of docs/guides/compose.md, "Moving from Compose".
    scene.deploy("--dry-run --share-data")?.ok()?;
    scene
        .shell("docker update --restart no $(docker compose ps -aq)")?
        .ok()?;
    scene.shell("docker compose stop")?.ok()?;
    scene.deploy("")?.ok()?;
    scene.shell("docker compose down")?.ok()?;
    client.check("the deployment")?;
    scene.write(".env", "RELEASE=2")?;
    scene.deploy("")?.ok()?;
    client.check("a change")?;
    n3.join(n1, &n1.join_token()?)?.ok()?;
    n1.sees_ready(3, LIMIT)?;
    scene.deploy("")?.ok()?;
    client.check("a new node")?;

    // This backup has the database on n1, where the source of the move stays.
    let backup = format!("{0}/backup --key-file {0}/key", n1.folder().display());
    fs::write(n1.folder().join("key"), "a passphrase of no worth")?;
    n1.netctl(&format!("cluster backup {backup}"))?.ok()?;
    scene
        .shell("netctl node drain n1 n2 --move-volumes && netctl node activate n1 n2")?
        .ok()?;
    runs_on(n1, "n3")?;
    client.check("a drain with a move")?;

    reboot_with_the_data_last(lab).context("the reboot")?;
    client.check("a staggered reboot")?;
    scene.shell("netctl stack rm shop")?.ok()?;
    scene.deploy("")?.ok()?;
    client.check("stack rm and a deployment")?;

    n1.kill_netd()?;
    fs::remove_dir_all(n1.folder().join("state"))?;
    n1.start_netd()?;
    scene
        .shell(&format!("netctl cluster restore {backup} --advertise-addr {}", n1.v4()))?
        .ok()?;
    // Only confined workers know of the move, so the operator must confirm it.
    let way_out = "netctl volume use shop_data n3";
    eventually("the question for the newest copy", LIMIT, || {
        Ok(n1.netctl("service ps shop_db")?.ok()?.stderr.contains(way_out))
    })?;
    scene.shell(way_out)?.ok()?;
    runs_on(n1, "n3")?;
    client.check("a restore")
}

fn runs_on(manager: &Host, node: &str) -> Result<()> {
    let tasks = tasks_of(manager, "shop_db")?;
    ensure!(
        tasks
            .iter()
            .filter(|task| task.desired)
            .map(|task| &task.hostname)
            .eq([node]),
        "{tasks:?}"
    );
    Ok(())
}

fn reboot_with_the_data_last(lab: &Lab) -> Result<()> {
    lab.nodes().iter().try_for_each(crash)?;
    for node in lab.nodes() {
        if node.name() == "n3" {
            eventually("the database to wait for n3", LIMIT, || {
                Ok(lab
                    .host("n1")?
                    .netctl("service ps shop_db")?
                    .stderr
                    .contains("waits for n3"))
            })?;
        }
        node.start_docker()?;
        node.power_on()?;
    }
    Ok(())
}
