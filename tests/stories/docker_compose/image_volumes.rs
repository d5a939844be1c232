//! A file without any `volumes`, whose image declares one.

use anyhow::{Context, Result};
use lab::Lab;

use super::scene::{Scene, says};

const PROJECT: &str = "
name: shop
services:
  db:
    image: $IMAGE
    init: true
    command: [sleep, '${TIME:-86400}']
    deploy: {update_config: {monitor: 500ms}}
";

pub(super) fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    let image = scene.image.replace("idle", "store");
    scene.manager.import_image(&image, &[], &["VOLUME /data"])?;
    scene.manager.script("docker push $1; docker rmi $1", &[&image])?;
    scene.write(".env", &format!("IMAGE={image}\n"))?;
    scene.write("compose.yaml", PROJECT)?;
    says(&scene.deploy("--dry-run")?.ok()?, &["a dry run pulls nothing"])?;
    says(&scene.deploy("")?.ok()?, &["stay on n1"])?;
    scene.prints("shop_db.1", "echo first >/data/rows", "")?;
    scene.shell("echo TIME=86401 >>.env")?.ok()?;
    says(&scene.deploy("")?.ok()?, &["shop_db is updated"])?;
    the_project_follows_its_volume(&scene).context("a move")?;

    let compose = "docker compose -p old up -d && docker exec old-db-1 sh -c 'echo old >/data/rows' && docker compose -p old stop";
    scene.shell(compose)?.ok()?;
    says(&scene.deploy("old")?.ok()?, &["takes over"])?;
    says(&scene.deploy("old")?.ok()?, &["old_db is unchanged"])?;
    scene.prints("old_db.1", "cat /data/rows", "old")?;

    // Without Compose's containers, only the register leads to the volume.
    scene.shell("docker compose -p old down && netctl stack rm old")?.ok()?;
    says(&scene.deploy("old")?.ok()?, &["takes over"])?;
    scene.prints("old_db.1", "cat /data/rows", "old")
}

fn the_project_follows_its_volume(scene: &Scene) -> Result<()> {
    let volume = scene.shell("docker volume ls -qf name=shop_db")?.ok()?.stdout;
    let volume = volume.trim();
    scene.shell(&format!("netctl volume move {volume} n2"))?.ok()?;
    says(&scene.deploy("")?.ok()?, &["shop_db is unchanged"])?;
    scene.prints("shop_db.1", "echo second >>/data/rows", "")?;
    scene.shell("netctl stack rm shop")?.ok()?;
    scene.deploy("")?.ok()?;
    scene.prints("shop_db.1", "cat /data/rows", "first\nsecond")?;
    scene
        .shell(&format!("netctl stack rm shop && netctl volume use {volume} n1"))?
        .ok()?;
    scene.deploy("")?.ok()?;
    scene.prints("shop_db.1", "cat /data/rows", "first")
}
