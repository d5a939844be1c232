//! A project on standard input, on hosts without Compose.

use anyhow::{Context, Result, ensure};
use lab::Lab;
use serde_json::{Value, json};

use super::scene::{FOLDER, Scene, is_refused_at_once, says};
use crate::docker_stacks::cluster::check_no_objects;

/// db becomes healthy only after seed has run. migrate and web fail for good if they start early.
fn project(image: &str) -> Value {
    let data = json!({"type": "volume", "source": "data", "target": "/data"});
    let mut project = json!({
        "name": "shop",
        "services": {
            "db": {
                "environment": {"WHO": "db"},
                "container_name": "the-db",
                "healthcheck": {
                    "test": ["CMD-SHELL", "test -e /data/seeded && wget -qO- db:7357"],
                    "interval": "1s",
                    "start_period": "2m",
                },
                "networks": {"default": {"ipv4_address": "10.77.0.2"}},
                "volumes": [data],
            },
            "seed": {
                "entrypoint": [],
                "command": ["sh", "-c", "sleep 2; cp /seed /data/seeded"],
                "depends_on": {"db": {"condition": "service_started"}},
                "volumes": [data, {"type": "bind", "source": format!("{FOLDER}/seed"), "target": "/seed", "bind": {}}],
            },
            "migrate": {
                "entrypoint": ["sh", "-ec", "test -e /data/seeded; sleep 1; cp /data/seeded /data/migrated"],
                "depends_on": {"db": {"condition": "service_healthy"}},
                "volumes": [data],
            },
            "web": {
                "entrypoint": ["sh", "-ec", "cp /data/migrated /scratch; exec sleep 86400"],
                "init": true,
                "restart": "no",
                "read_only": true,
                "tmpfs": ["/scratch"],
                "environment": {"FORMAT": "{{.x}} $$1"},
                "configs": [{"source": "page"}],
                "links": ["db:sql"],
                "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
                "networks": {"default": null},
                "volumes": [data],
                "cpu_shares": 2,
            },
        },
        "networks": {"default": {"driver": "bridge", "ipam": {"config": [{"subnet": "10.77.0.0/24"}]}}},
        "volumes": {"data": {}},
        "configs": {"page": {"content": "first"}},
    });
    for key in ["db", "seed", "migrate", "web"] {
        project["services"][key]["image"] = image.into();
        project["services"][key]["deploy"]["update_config"]["monitor"] = "500ms".into();
    }
    project
}

pub(super) fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    let project = project(&scene.image);
    scene.write("seed", "rows")?;
    bad_input_changes_nothing(&scene, &project).context("bad input")?;
    says(
        &scene.deploy_resolved(&project, "")?.ok()?,
        &["n1 holds /run/project/seed"],
    )?;
    scene.prints(
        "shop_web.1",
        "cat /scratch/migrated /page; echo \" $FORMAT\"",
        "rowsfirst {{.x}} $1",
    )?;
    scene.prints(
        "shop_web.1",
        "for h in the-db sql 10.77.0.2; do wget -qO- $h:7357; done",
        "db\ndb\ndb",
    )?;
    a_failed_job_holds_back_a_change(&scene, &project).context("deploying again")?;
    scene.shell("netctl stack rm shop")?.ok()?;
    check_no_objects(scene.manager)
}

fn bad_input_changes_nothing(scene: &Scene, project: &Value) -> Result<()> {
    for (service, key, value, words) in [
        ("db", "depends_on", json!({"web": {}}), "db -> web -> migrate -> db"),
        ("web", "devices", json!([{"source": "/dev/absent"}]), "/dev/absent"),
        ("web", "gpus", json!([{"count": -1}]), "GPU"),
    ] {
        let mut project = project.clone();
        project["services"][service][key] = value;
        is_refused_at_once(&scene.deploy_resolved(&project, "")?, words)?;
    }
    let without_plugin = scene.shell("n=$(command -v netctl); PATH=/absent $n stack deploy --spec compose")?;
    is_refused_at_once(&without_plugin, "Compose plug-in")?;
    let without_flag = scene.shell("echo 'include: [a.yaml]' | netctl stack deploy -c - shop")?;
    is_refused_at_once(&without_flag, "--spec compose")?;
    let lines = [
        "service shop_web would be created",
        "services.web.cpu_shares has no effect",
    ];
    says(&scene.deploy_resolved(project, "--dry-run")?.ok()?, &lines)?;
    check_no_objects(scene.manager)
}

fn a_failed_job_holds_back_a_change(scene: &Scene, project: &Value) -> Result<()> {
    let mut project = project.clone();
    project["configs"]["page"]["content"] = "second".into();
    let lines = [
        "config shop_page.v2 would be created",
        "shop_db would be unchanged",
        "shop_migrate would be run again",
        "shop_web would be updated: run.configs\n",
    ];
    says(&scene.deploy_resolved(&project, "--dry-run")?.ok()?, &lines)?;
    project["services"]["migrate"]["entrypoint"] = json!(["false"]);
    let failed = scene.deploy_resolved(&project, "")?;
    says(&failed, &["shop_db is unchanged", "not changed: shop_web"])?;
    ensure!(!failed.success());
    scene.prints("shop_web.1", "cat /page", "first")?;
    project["services"]["web"]["depends_on"]["migrate"]["required"] = false.into();
    says(
        &scene.deploy_resolved(&project, "")?.ok()?,
        &["has gone on, although the job shop_migrate"],
    )?;
    scene.prints("shop_web.1", "cat /page", "second")
}
