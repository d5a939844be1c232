//! `pre_start` in a stack with one service: a rename and its rollback, and a node whose netd is stopped.

use anyhow::{Context, Result, ensure};
use lab::{Lab, Tool, eventually};
use model::api::{NodeHealth, ServiceInfo, TaskState};
use tests::{inspect_node, managers::SETTLED, tasks_of};

use super::scene::{FOLDER, Scene, says};

const PROJECT: &str = r#"
name: shop
services:
  NAME:
    image: IMAGE
    environment: {WHO: RELEASE}
    deploy:
      placement: {constraints: [node.hostname == n2]}
      update_config: {monitor: 500ms}
    pre_start: [{image: IMAGE-step, command: ["true"]}]
"#;

const WITH_ABSENT_BIND: &str = r"
services:
  files:
    image: IMAGE
    depends_on: [web]
    deploy:
      placement: {constraints: [node.hostname == n2]}
    volumes: [{type: bind, source: /run/absent, target: /files, read_only: true, bind: {create_host_path: false}}]
";

pub(super) fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    let install = "ln -sf $1 $DOCKER_CONFIG/cli-plugins/docker-compose";
    scene.manager.script(install, &[&Tool::Compose.find()?])?;
    // The entry point of the scene's image never ends, so the step needs an image without one.
    let step_image = format!("{}-step", scene.image);
    scene.manager.import_image(&step_image, &[], &[])?;
    scene.manager.script("docker push $1", &[&step_image])?;

    write_project(&scene, "web", "first")?;
    scene.deploy("")?.ok()?;

    a_rename_is_rolled_back(&scene).context("a rename")?;
    no_task_stops_while_its_netd_is_stopped(&scene).context("a stopped netd")
}

fn write_project(scene: &Scene, service: &str, release: &str) -> Result<()> {
    let project = PROJECT
        .replace("NAME", service)
        .replace("RELEASE", release)
        .replace("IMAGE", &scene.image);
    scene.write("compose.yaml", &project)
}

fn a_rename_is_rolled_back(scene: &Scene) -> Result<()> {
    write_project(scene, "site", "renamed")?;
    says(&scene.deploy("--prune")?.ok()?, &["shop_web is removed"])?;

    scene.shell("netctl stack rollback shop")?.ok()?;
    scene.prints("shop_web.1", "echo $WHO", "first")
}

fn no_task_stops_while_its_netd_is_stopped(scene: &Scene) -> Result<()> {
    let worker = scene.lab.host("n2")?;
    worker.stop_netd()?;
    eventually("the manager to miss the worker's netd", SETTLED, || {
        Ok(inspect_node(scene.manager, "n2")?.health == NodeHealth::DaemonDown)
    })?;

    write_project(scene, "web", "second")?;
    let refused = scene.deploy("--timeout 3s")?;
    ensure!(!refused.success(), "{refused:?}");
    says(
        &refused,
        &[
            "shop_web was not stopped for its pre_start",
            "start or unlock netd on n2",
            "has changed no service",
        ],
    )?;
    let info: ServiceInfo = scene.manager.netctl("service inspect shop_web -o json")?.json()?;
    ensure!(info.service.spec.replicas == 1, "{info:?}");
    let tasks = tasks_of(scene.manager, "shop_web")?;
    let is_running = tasks
        .iter()
        .any(|task| task.desired && task.state == TaskState::Running);
    ensure!(is_running, "{tasks:?}");

    // The worker cannot stop a task that the service has given up either.
    scene.manager.netctl("service scale -d shop_web=0")?.ok()?;
    says(
        &scene.deploy("--timeout 3s")?,
        &["shop_web was not stopped for its pre_start"],
    )?;

    // Without replicas a changed step is not due, so the leader does not wait for the worker.
    let edit = r#"sed -i 's/"true"/"false"/; s/^    deploy:/&\n      replicas: 0/' compose.yaml"#;
    scene.shell(edit)?.ok()?;
    scene.deploy("--detach --timeout 3s")?.ok()?;

    write_project(scene, "web", "third")?;
    a_node_that_returns_is_asked_about_all_services(scene)?;

    scene.manager.sees_ready(2, SETTLED)?;
    scene.deploy("")?.ok()?;
    scene.prints("shop_web.1", "echo $WHO", "third")
}

/// Starts the worker's netd while a deployment waits for it.
fn a_node_that_returns_is_asked_about_all_services(scene: &Scene) -> Result<()> {
    scene.write("files.yaml", &WITH_ABSENT_BIND.replace("IMAGE", &scene.image))?;
    let command =
        format!("cd {FOLDER}; netctl stack deploy --spec compose --with-registry-auth -c compose.yaml -c files.yaml");
    let mut deployment = scene.manager.spawn("deployment", &["sh", "-c", &command])?;
    deployment.line("waiting, since", SETTLED)?;

    scene.lab.host("n2")?.start_netd()?;
    let refused = deployment.wait(SETTLED * 2)?;
    ensure!(!refused.success(), "{refused:?}");
    says(&refused, &["/run/absent", "has changed no service"])
}
