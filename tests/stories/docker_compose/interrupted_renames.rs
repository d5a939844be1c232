//! A database with a `pre_start` is renamed, while its old task is slow to stop, the deployment is cancelled, or netd is down.
//!
//! Files in the volume hold the tasks back, so that the story decides when a stop or a step ends.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Process, Tool, eventually};
use model::api::{NodeHealth, TaskState};
use tests::{inspect_node, managers::SETTLED, tasks_of};

use super::scene::{FOLDER, Scene, says};

const PROJECT: &str = r#"
name: shop
services:
  NAME:
    image: IMAGE
    entrypoint: [sh, -c, "trap 'touch /data/.stopping; while test -e /data/hold-stop; do sleep 0.1; done; exit' TERM; sleep 86400 & wait"]
    environment: {WHO: NAME}
    stop_grace_period: 5m
    volumes: ["data:/data"]
    deploy:
      placement: {constraints: [node.hostname == n2]}
      update_config: {monitor: 500ms}
    pre_start: [{command: [sh, -c, "touch /data/rows; while test -e /data/hold-step; do sleep 0.1; done"]}]
volumes:
  data:
"#;

pub(super) fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    let install = "ln -sf $1 $DOCKER_CONFIG/cli-plugins/docker-compose";
    scene.manager.script(install, &[&Tool::Compose.find()?])?;
    // The entry point of the scene's image never ends, so the step needs an image without one.
    let image = format!("{}-db", scene.image);
    scene.manager.import_image(&image, &[], &[])?;
    scene.manager.script("docker push $1", &[&image])?;

    let database = Database {
        worker: lab.host("n2")?,
        image,
        scene,
    };
    database.rename_to("db")?;
    database.scene.deploy("")?.ok()?;

    database.an_ordered_stop_is_no_crash().context("scaling")?;
    database.a_repeat_waits_for_the_removed_task().context("a slow stop")?;
    database
        .a_step_that_ends_unseen_times_out()
        .context("a step without netd")?;
    database
        .a_rename_names_the_silent_node()
        .context("a rename without netd")
}

struct Database<'a> {
    scene: Scene<'a>,
    /// The node with the volume.
    worker: &'a Host,
    image: String,
}

impl Database<'_> {
    fn rename_to(&self, name: &str) -> Result<()> {
        let project = PROJECT.replace("NAME", name).replace("IMAGE", &self.image);
        self.scene.write("compose.yaml", &project)
    }

    fn run_in_volume(&self, command: &str) -> Result<()> {
        let script = format!("cd $(docker volume inspect -f '{{{{.Mountpoint}}}}' shop_data); {command}");
        self.worker.script(&script, &[]).map(drop)
    }

    fn start(&self, netctl_arguments: &str) -> Result<Process> {
        let command = format!("cd {FOLDER}; exec netctl {netctl_arguments}");
        self.scene.manager.spawn("netctl", &["sh", "-c", &command])
    }

    fn start_deployment(&self, flags: &str) -> Result<Process> {
        self.start(&format!(
            "stack deploy --spec compose --with-registry-auth --prune {flags}"
        ))
    }

    fn an_ordered_stop_is_no_crash(&self) -> Result<()> {
        self.run_in_volume("touch hold-stop")?;
        self.scene.shell("netctl service scale -d shop_db=0")?.ok()?;
        eventually("the task to be stopping", SETTLED, || {
            self.run_in_volume("test -e .stopping").map(|()| true)
        })?;

        let mut scaling = self.start("service scale shop_db=1")?;
        scaling.line("draining", SETTLED)?;
        self.run_in_volume("rm hold-stop")?;
        scaling.wait(SETTLED * 2)?.ok().map(drop)
    }

    fn a_repeat_waits_for_the_removed_task(&self) -> Result<()> {
        self.run_in_volume("touch hold-stop")?;
        self.rename_to("pg")?;
        let mut deployment = self.start_deployment("")?;
        deployment.line("shop_db is removed", SETTLED * 2)?;
        deployment.kill();
        self.scene.shell("netctl stack cancel shop")?.ok()?;
        let warning = "shop_db was removed by a deployment that has not finished";
        says(&self.scene.shell("netctl status")?, &[warning])?;

        says(
            &self.scene.deploy("--prune --dry-run")?.ok()?,
            &["the deployment would wait"],
        )?;
        let refused = self.scene.deploy("--prune --timeout 1s")?;
        ensure!(!refused.success(), "{refused:?}");
        says(&refused, &["whose service is removed", "when shop_db.1 has stopped"])?;

        let mut deployment = self.start_deployment("")?;
        deployment.line("whose service is removed", SETTLED)?;
        self.run_in_volume("rm hold-stop")?;
        deployment.wait(SETTLED * 2)?.ok()?;
        self.scene.prints("shop_pg.1", "echo $WHO $(ls /data)", "pg rows")?;
        let status = self.scene.shell("netctl status")?.all();
        ensure!(!status.contains(warning), "{status}");
        Ok(())
    }

    fn a_step_that_ends_unseen_times_out(&self) -> Result<()> {
        self.run_in_volume("touch hold-step")?;
        self.rename_to("store")?;
        let mut deployment = self.start_deployment("--timeout 15s")?;
        deployment.line("waiting until shop_store-pre-start-1", SETTLED * 2)?;
        eventually("the step to run", SETTLED, || {
            let tasks = tasks_of(self.scene.manager, "shop_store-pre-start-1")?;
            Ok(tasks.iter().any(|task| task.state == TaskState::Running))
        })?;
        let status = self.scene.shell("netctl status")?.all();
        ensure!(!status.contains("left behind"), "{status}");

        self.worker.kill_netd()?;
        self.run_in_volume("rm hold-step")?;
        let failed = deployment.wait(SETTLED * 2)?;
        ensure!(failed.code == 3, "{failed:?}");
        says(
            &failed,
            &[
                "shop_store-pre-start-1.1 has ended on n2, whose netd is down",
                "start or unlock netd on n2",
                "netctl stack rollback shop",
            ],
        )?;

        self.worker.start_netd()?;
        self.scene.manager.sees_ready(2, SETTLED)?;
        eventually("the step's end to be reported", SETTLED, || {
            let tasks = tasks_of(self.scene.manager, "shop_store-pre-start-1")?;
            Ok(tasks.iter().all(|task| task.state.is_end()))
        })?;
        // The step's job stays, but is none of the stack's services.
        says(
            &self.scene.shell("netctl stack rollback shop")?.ok()?,
            &["(1/1 healthy)"],
        )?;
        self.scene.prints("shop_pg.1", "echo $WHO $(ls /data)", "pg rows")
    }

    fn a_rename_names_the_silent_node(&self) -> Result<()> {
        self.worker.stop_netd()?;
        eventually("the manager to miss the worker's netd", SETTLED, || {
            Ok(inspect_node(self.scene.manager, "n2")?.health == NodeHealth::DaemonDown)
        })?;

        self.rename_to("api")?;
        let refused = self.scene.deploy("--prune")?;
        ensure!(!refused.success(), "{refused:?}");
        says(
            &refused,
            &["no answer from n2, and no other node can run shop_api", "bring n2 back"],
        )?;

        let external = "volumes: {data: {external: true, name: mistyped}}";
        self.scene.write("external.yaml", external)?;
        let refused = self.scene.deploy("--prune -c compose.yaml -c external.yaml")?;
        ensure!(!refused.success(), "{refused:?}");
        says(
            &refused,
            &["no answer from n2", "on n1, the volume mistyped is missing"],
        )
    }
}
