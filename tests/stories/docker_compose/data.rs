//! A project that ran under Compose on n2 is deployed from n1.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};
use tests::{inspect_service, managers::SETTLED};

use super::scene::{Scene, is_refused_at_once, says};
use crate::docker_stacks::cluster::check_no_objects;

/// Each host of the lab has its own /etc.
const BIND: &str = "/etc/shop";
const READ: &str = "cat /named/rows /bind/rows /unnamed/rows";

fn project(image: &str) -> Value {
    let deploy = json!({"update_config": {"monitor": "500ms"}});
    json!({
        "name": "shop",
        "services": {
            "db": {"image": image, "deploy": deploy, "environment": {"WHO": "db"}, "volumes": [
                {"type": "volume", "source": "data", "target": "/named"},
                {"type": "bind", "source": BIND, "target": "/bind", "bind": {}},
                {"type": "volume", "target": "/unnamed"},
                {"type": "volume", "target": "/later"},
            ]},
            "web": {"image": image, "deploy": deploy},
        },
        "volumes": {"data": {}},
    })
}

pub(super) fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    let n2 = lab.host("n2")?;
    let mut project = project(&scene.image);
    start_as_compose_does(n2)?;
    doubts_change_nothing(&scene, n2, &project).context("before the deployment")?;

    says(
        &scene.deploy_resolved(&project, "")?.ok()?,
        &["n2 holds the volume", "shop_web stays on n2"],
    )?;
    n2.sh("docker rm shop-db-1")?.ok()?;
    scene.prints("shop_db.1", READ, "named\nbind\nunnamed")?;
    scene.prints("shop_web.1", "wget -qO- shop-db-1:7357", "db")?;
    says(
        &scene.deploy_resolved(&project, "")?.ok()?,
        &["shop_db is unchanged", "shop_web is unchanged"],
    )?;

    scene.prints("shop_db.1", "echo later >/later/rows", "")?;
    n2.script("docker stop $(docker ps -qf label=com.docker.compose.service=web)", &[])?;
    eventually("web to end", SETTLED, || {
        Ok(inspect_service(scene.manager, "shop_web")?.complete == 1)
    })?;
    project["services"]["db"]["environment"]["WHO"] = "changed".into();
    project["services"]["db"]["deploy"]["placement"]["constraints"] = json!(["node.role==manager"]);
    is_refused_at_once(&scene.deploy_resolved(&project, "")?, "with their data on n2")?;
    project["services"]["db"]["deploy"]["placement"]["constraints"] = json!(["node.role==worker"]);
    says(&scene.deploy_resolved(&project, "")?.ok()?, &["2/2 healthy"])?;
    scene.prints(
        "shop_db.1",
        &format!("{READ} /later/rows; echo $WHO"),
        "named\nbind\nunnamed\nlater\nchanged",
    )?;
    let constraints = inspect_service(scene.manager, "shop_db")?
        .service
        .spec
        .placement
        .constraints;
    ensure!(
        constraints.iter().any(|rule| rule.contains("hostname")),
        "{constraints:?}"
    );
    project["services"]["db"]["volumes"][0] = json!({"type": "bind", "source": "/etc/ssl", "target": "/named"});
    says(
        &scene.deploy_resolved(&project, "--dry-run")?,
        &["its files so far stay in the volume shop_data"],
    )?;
    each_copy_is_listed(&scene).context("netctl volume")?;
    says(
        &scene.shell("netctl stack rm shop")?.ok()?,
        &["/unnamed of shop_db stays in the volume"],
    )?;
    files_in_a_volume_of_the_image_are_not_hidden(&scene).context("a volume of the image")
}

fn files_in_a_volume_of_the_image_are_not_hidden(scene: &Scene) -> Result<()> {
    scene.manager.import_image("plain", &[], &[])?;
    scene.manager.import_image("store", &[], &["VOLUME /data"])?;
    let mut project = json!({"name": "app", "services": {"db": {
        "image": "plain", "init": true, "entrypoint": ["/bin/sleep", "86400"], "network_mode": "none",
        "deploy": {"placement": {"constraints": ["node.hostname==n1"]}, "update_config": {"monitor": "500ms"}},
    }}});
    // Otherwise netd-run keeps the image's volume by itself.
    project["services"]["db"]["deploy"]["labels"] = json!({"netd.volumes": "move"});
    scene.deploy_resolved(&project, "--resolve-image never")?.ok()?;
    // Only a new service gets names for them.
    project["services"]["db"]["image"] = "store".into();
    scene.deploy_resolved(&project, "--resolve-image never")?.ok()?;
    scene.prints("app_db.1", "echo row >/data/rows", "")?;
    says(
        &scene.deploy_resolved(&project, "--dry-run")?.ok()?,
        &["lost when its task is replaced"],
    )?;
    project["services"]["db"]["volumes"] = json!([{"type": "volume", "target": "/data"}]);
    is_refused_at_once(&scene.deploy_resolved(&project, "")?, "would start empty")
}

fn start_as_compose_does(host: &Host) -> Result<()> {
    host.import_image("old", &[], &[])?;
    let script = "docker run -d --name shop-db-1 --restart always --network none \
        -l com.docker.compose.project=shop -l com.docker.compose.service=db \
        -v shop_data:/named -v $1:/bind -v /unnamed old /bin/sleep 86400
        docker exec shop-db-1 /bin/sh -c 'for d in named bind unnamed; do echo $d >/$d/rows; done'";
    host.script(script, &[BIND]).map(drop)
}

fn doubts_change_nothing(scene: &Scene, n2: &Host, project: &Value) -> Result<()> {
    let is_refused = |words| is_refused_at_once(&scene.deploy_resolved(project, "")?, words);
    is_refused("docker compose down")?;
    n2.sh("docker stop -t 0 shop-db-1")?.ok()?;
    is_refused("the stopped container shop-db-1 on n2 will start with Docker")?;
    n2.sh("docker update --restart no shop-db-1")?.ok()?;
    is_refused("the confined worker n2")?;
    scene.lab.trust_workers()?;

    scene.manager.script("mkdir $1; echo stale >$1/rows", &[BIND])?;
    is_refused("is on several nodes")?;
    is_refused_at_once(&scene.deploy_resolved(project, "--data-on n1")?, "n1 has only a part")?;
    says(
        &scene.deploy_resolved(project, "--dry-run --data-on n2")?.ok()?,
        &["n1 also has /etc/shop"],
    )?;
    scene.manager.script("rm $1/rows", &[BIND])?;

    let mut external = project.clone();
    external["volumes"]["data"] = json!({"name": "absent", "external": true});
    is_refused_at_once(&scene.deploy_resolved(&external, "")?, "the volume absent is missing")?;

    n2.stop_runner()?;
    is_refused("n2 may have data")?;
    is_refused_at_once(&scene.manager.netctl("volume ls")?, "the volumes of n2 are unknown")?;
    n2.start_runner()?;
    eventually("n2 to take tasks", SETTLED, || {
        Ok(scene.deploy_resolved(project, "--dry-run")?.ok()?.success())
    })?;
    check_no_objects(scene.manager)
}

fn each_copy_is_listed(scene: &Scene) -> Result<()> {
    let fill = "docker volume create shop_data >/dev/null; cd $(docker volume inspect -f '{{.Mountpoint}}' shop_data)
        mkdir sub; head -c 100000 /dev/urandom >sub/a; ln sub/a b; du -sB1 | cut -f1";
    let bytes: u64 = scene.manager.script(fill, &[])?.stdout.trim().parse()?;
    let copies: Value = scene.manager.netctl("volume inspect shop_data")?.json()?;
    ensure!(
        copies[0]["state"] == "left-behind" && copies[0]["bytes"] == bytes,
        "{copies:#}"
    );
    says(
        &scene.manager.netctl("volume ls -f state=in-use")?.ok()?,
        &["shop_data", "shop_db.1"],
    )
}
