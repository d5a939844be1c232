//! `pre_start`, a slow first start, and replicas that have ended.

use anyhow::{Context, Result, ensure};
use lab::{Lab, Tool, eventually};
use tests::{managers::SETTLED, tasks_of};

use super::scene::{FOLDER, Scene, says};

const PROJECT: &str = r#"
name: shop
services:
  db:
    image: $IMAGE-db
    entrypoint: [sh, -c, "trap 'echo stop >>/data/log; exit' TERM; echo start >>/data/log; sleep 86400 & wait"]
    environment: {WHO: db}
    volumes: [/data]
    deploy: {update_config: {monitor: 500ms}}
    pre_start:
      - command: [sh, -c, "echo $$WHO $$RELEASE >>/data/log"]
      - command: ["${STEP:-true}"]
  web:
    image: $IMAGE
    scale: 3
    restart: "no"
  slow:
    image: $IMAGE
    init: true
    entrypoint: [sh, -c, "sleep 3; touch /tmp/ready; exec sleep 86400"]
    healthcheck: {test: test -e /tmp/ready, interval: 300ms, retries: 1}
"#;
const LOG: &str = "echo $(cat /data/log)";

pub(super) fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    let install = "ln -sf $1 $DOCKER_CONFIG/cli-plugins/docker-compose";
    scene.manager.script(install, &[&Tool::Compose.find()?])?;
    scene.write(".env", &format!("IMAGE={}\n", scene.image))?;
    scene.write("compose.yaml", PROJECT)?;
    push_release(&scene, 1)?;
    says(
        &scene.deploy("--dry-run")?.ok()?,
        &["job shop_db-pre-start-2 would be run"],
    )?;
    says(&scene.deploy("")?.ok()?, &["5/5 healthy"])?;
    only_ended_replicas_start(&scene).context("ended replicas")?;
    scene.prints("shop_db.1", LOG, "db 1 start")?;

    push_release(&scene, 2)?;
    scene.deploy("")?.ok()?;
    scene.prints("shop_db.1", LOG, "db 1 start stop db 2 start")?;

    scene.shell("cp .env bad.env; echo STEP=false >>bad.env")?.ok()?;
    says(&scene.deploy("--env-file bad.env")?, &["shop_db does not run"])?;
    scene.deploy("")?.ok()?;
    scene.prints("shop_db.1", LOG, "db 1 start stop db 2 start stop db 2 db 2 start")?;
    let services = scene.manager.netctl("service ls -q")?.ok()?.stdout;
    ensure!(!services.contains("pre-start"), "{services}");
    the_old_tasks_return_without_a_step(&scene).context("the ways back")?;
    the_data_of_a_sibling_refuses_no_hotfix(&scene).context("--only")?;
    no_step_stops_a_database_that_could_not_start_again(&scene).context("a new volume")?;
    a_running_step_is_not_cut_short(&scene).context("an interrupted deployment")?;
    a_file_without_the_failed_step_clears_its_job(&scene)
}

fn the_old_tasks_return_without_a_step(scene: &Scene) -> Result<()> {
    let read_and_clear = format!("{LOG} $RELEASE; : >/data/log");
    scene.prints("shop_db.1", ": >/data/log", "")?;
    push_release(scene, 3)?;
    scene.deploy("--only db")?.ok()?;
    scene.manager.netctl("stack rollback shop")?.ok()?;
    scene.prints("shop_db.1", &read_and_clear, "stop db 3 start stop start 2")?;

    let hint = "netctl stack rollback shop";
    for way_back in [hint, "netctl service scale shop_db=1"] {
        // The second attempt finds the service stopped.
        for _ in 0..2 {
            says(&scene.deploy("--env-file bad.env")?, &["shop_db does not run", hint])?;
        }
        scene.shell(way_back)?.ok()?;
        scene.prints("shop_db.1", &read_and_clear, "stop db 3 db 3 start 2")?;
    }

    // Another service's fault is found before the database stops.
    scene.write(
        "faulty.yaml",
        "services: {web: {image: $IMAGE-absent, depends_on: [db]}}",
    )?;
    says(
        &scene.deploy("-c compose.yaml -c faulty.yaml")?,
        &["has changed no service"],
    )?;
    scene.prints("shop_db.1", &read_and_clear, "2")
}

fn the_data_of_a_sibling_refuses_no_hotfix(scene: &Scene) -> Result<()> {
    scene.write(
        "busy.yaml",
        "{services: {slow: {volumes: ['busy:/busy']}}, volumes: {busy: {name: busy}}}",
    )?;
    let write = "docker run -d --name writer --network none -v busy:/busy --entrypoint sleep $1 600";
    scene.manager.script(write, &[&scene.image])?;

    says(
        &scene.deploy("-c compose.yaml -c busy.yaml --only slow")?,
        &["shop_slow would be a second writer"],
    )?;
    scene.deploy("-c compose.yaml -c busy.yaml --only web")?.ok()?;
    scene.manager.script("docker rm -f writer", &[]).map(drop)
}

fn no_step_stops_a_database_that_could_not_start_again(scene: &Scene) -> Result<()> {
    let project = PROJECT.replace("volumes: [/data]", "volumes: ['fresh:/data']") + "volumes: {fresh: }";
    scene.write("fresh.yaml", &project)?;
    scene.prints("shop_db.1", "echo row >/data/log", "")?;

    let refusal = [
        "shop_db would be stopped for its pre_start, and could not start again without the files in",
        "has changed no service",
    ];
    says(&scene.deploy("-c fresh.yaml")?, &refusal)?;
    scene.prints("shop_db.1", LOG, "row")
}

fn a_running_step_is_not_cut_short(scene: &Scene) -> Result<()> {
    let endless = r#"[sh, -c, "trap exit TERM; sleep 600 & wait"]"#;
    scene.write("long.yaml", &PROJECT.replace(r#"["${STEP:-true}"]"#, endless))?;
    let command = format!("cd {FOLDER}; exec netctl stack deploy --spec compose --with-registry-auth -c long.yaml");
    let mut deployment = scene.manager.spawn("deployment", &["sh", "-c", &command])?;
    deployment.line("waiting until shop_db-pre-start-2", SETTLED * 2)?;
    eventually("the step to run", SETTLED, || {
        let tasks = tasks_of(scene.manager, "shop_db-pre-start-2")?;
        Ok(tasks.iter().any(|task| task.state == model::api::TaskState::Running))
    })?;
    deployment.kill();
    scene.manager.netctl("stack cancel shop")?.ok()?;
    let warning = "shop_db was stopped by a deployment that has not finished";
    says(&scene.manager.netctl("status")?, &[warning])?;

    let hint = "netctl service rm shop_db-pre-start-2";
    says(&scene.deploy("--timeout 1s")?, &["still runs", hint])?;
    says(
        &scene.manager.netctl("stack rollback --timeout 1s shop")?,
        &["still runs", hint],
    )?;
    scene.shell(hint)?.ok()?;
    scene.manager.netctl("stack rollback shop")?.ok()?;
    let status = scene.manager.netctl("status")?.stdout;
    ensure!(!status.contains(warning), "{status}");
    scene.prints("shop_db.1", "echo $RELEASE", "2")
}

fn a_file_without_the_failed_step_clears_its_job(scene: &Scene) -> Result<()> {
    says(&scene.deploy("--env-file bad.env")?, &["shop_db does not run"])?;
    let former = PROJECT.replace("      - command: [\"${STEP:-true}\"]\n", "");
    scene.write("compose.yaml", &former)?;

    says(&scene.deploy("")?.ok()?, &["shop_db-pre-start-2", "5/5 healthy"])?;
    let services = scene.manager.netctl("service ls -q")?.ok()?.stdout;
    ensure!(!services.contains("pre-start"), "{services}");
    scene.manager.netctl("status")?.ok().map(drop)
}

/// The tag stays the same.
fn push_release(scene: &Scene, number: u32) -> Result<()> {
    let image = format!("{}-db", scene.image);
    scene
        .manager
        .import_image(&image, &[], &[&format!("ENV RELEASE={number}")])?;
    scene.manager.script("docker push $1", &[&image]).map(drop)
}

fn only_ended_replicas_start(scene: &Scene) -> Result<()> {
    scene.prints("shop_web.3", "touch /tmp/old", "")?;
    let end = "docker stop $(docker ps -qf name=shop_web.1); docker kill $(docker ps -qf name=shop_web.2)";
    scene.manager.script(end, &[])?;
    eventually("two replicas to end", SETTLED, || {
        Ok(tasks_of(scene.manager, "shop_web")?
            .iter()
            .filter(|task| task.state.is_end())
            .count()
            == 2)
    })?;
    let lines = ["shop_web is partly restarted", "shop_db is unchanged", "5/5 healthy"];
    says(&scene.deploy("")?.ok()?, &lines)?;
    scene.prints("shop_web.3", "ls /tmp", "old")
}
