//! Deploys anybody's projects. None of their commands runs, and they see nothing outside the lab.
//!
//! ```text
//! NETD_LAB_PROJECTS=/path/to/folder cargo xtask test --lane docker foreign_projects
//! ```
//!
//! The folder holds outputs of `docker compose config --format json`. A small web server replaces each image, empty
//! directories replace the sources of binds, and a fixed text replaces secrets and configs. Keys such as `build`,
//! `privileged` and `logging` are removed. The test deploys each project on three nodes, and checks that each service
//! reaches its peers by name, alias and fixed address.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use lab::Lab;
use model::api::ServiceInfo;
use serde_json::{Value, json};

use super::scene::{FOLDER, Scene, TESTDATA};
use crate::docker_stacks::{
    adapt::{entries, strings},
    cluster::check_no_objects,
};

/// These would reach beyond the lab, or need what it lacks.
const REMOVED: [&str; 7] = [
    "/build",
    "/entrypoint",
    "/privileged",
    "/gpus",
    "/runtime",
    "/logging",
    "/deploy/resources/reservations/devices",
];

pub(super) fn story(lab: &Lab) -> Result<()> {
    let folder = std::env::var("NETD_LAB_PROJECTS").unwrap_or_else(|_| TESTDATA.into());
    let mut files: BTreeSet<_> = fs::read_dir(&folder)?.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "json"));
    ensure!(!files.is_empty(), "{folder} has no .json file");
    let (scene, mut failed) = (Scene::new(lab)?, 0);
    for file in &files {
        let project = adapt(&scene, fs::read_to_string(file)?.parse()?)?;
        let deployed = scene.deploy_resolved(&project, "--timeout 3m")?.ok();
        match deployed.and_then(|_| ask_peers(&scene, &project)) {
            Ok(count) => println!("ok {}: {count} answers", file.display()),
            Err(why) => {
                println!("FAILED {}: {why:#}", file.display());
                failed += 1;
            }
        }
        scene
            .shell("netctl stack ls -q | xargs -r netctl stack rm --timeout 3m")?
            .ok()?;
        check_no_objects(scene.manager)?;
    }
    ensure!(failed == 0, "{failed} of {} projects failed", files.len());
    Ok(())
}

fn values_mut<'a>(value: &'a mut Value, key: &str) -> Vec<&'a mut Value> {
    match value.get_mut(key) {
        Some(Value::Array(list)) => list.iter_mut().collect(),
        Some(Value::Object(map)) => map.values_mut().collect(),
        _ => Vec::new(),
    }
}

fn is_job(project: &Value, key: &str) -> bool {
    let mut services = entries(&project["services"]);
    services.any(|(_, service)| service["depends_on"][key]["condition"] == "service_completed_successfully")
}

fn adapt(scene: &Scene, original: Value) -> Result<Value> {
    let mut project = original.clone();
    for (key, _) in entries(&original["services"]) {
        let service = &mut project["services"][key];
        replace_programs(service, &scene.image);
        move_binds(scene, service)?;
        service["environment"]["WHO"] = key.as_str().into();
        if is_job(&original, key) {
            service["entrypoint"] = json!(["/bin/true"]);
        }
    }
    for volume in values_mut(&mut project, "volumes") {
        *volume = json!({"name": volume["name"], "external": volume["external"]});
        if let Some(name) = volume["name"].as_str().filter(|_| volume["external"] == true) {
            scene.manager.script(r#"docker volume create "$1""#, &[name])?;
        }
    }
    for section in ["secrets", "configs"] {
        for file in values_mut(&mut project, section) {
            *file = json!({"name": file["name"], "content": "supplied"});
        }
    }
    Ok(project)
}

fn replace_programs(service: &mut Value, image: &str) {
    service["image"] = image.into();
    for pointer in REMOVED {
        service.pointer_mut(pointer).map(Value::take);
    }
    if let Some(test) = service.pointer_mut("/healthcheck/test") {
        *test = json!(["CMD", "/bin/true"]);
    }
    if service["user"]
        .as_str()
        .is_some_and(|user| user.contains(char::is_alphabetic))
    {
        service["user"] = "app".into();
    }
    // Without CAP_SYS_RESOURCE, a lab cannot exceed the machine's limits.
    for limit in values_mut(service, "ulimits") {
        *limit = 4096.into();
    }
    for (index, device) in values_mut(service, "devices").into_iter().enumerate() {
        *device = json!({"source": "/dev/null", "target": format!("/dev/device{index}")});
    }
}

/// Each source becomes a folder in the project's, with the mount points of the mounts below it.
fn move_binds(scene: &Scene, service: &mut Value) -> Result<()> {
    let text = |value: &Value| value.as_str().unwrap_or_default().replace("..", "up");
    let mounts = values_mut(service, "volumes");
    let targets = Vec::from_iter(mounts.iter().map(|mount| text(&mount["target"])));
    let mut folders = vec![FOLDER.to_owned()];
    for (mount, target) in mounts
        .into_iter()
        .zip(&targets)
        .filter(|(mount, _)| mount["type"] == "bind")
    {
        let source = format!("{FOLDER}/{}", text(&mount["source"]).replace('/', "_"));
        let below = targets
            .iter()
            .filter_map(|other| Path::new(other).strip_prefix(target).ok());
        folders.extend(below.map(|path| format!("{source}/{}", path.display())));
        mount["source"] = source.into();
    }
    let folders = Vec::from_iter(folders.iter().map(String::as_str));
    scene.manager.script(r#"mkdir -p "$@""#, &folders).map(drop)
}

/// Each lasting service asks each on its networks, by every name. Returns the number of answers.
fn ask_peers(scene: &Scene, project: &Value) -> Result<usize> {
    let deployed: Vec<ServiceInfo> = scene.manager.netctl("service ls -o json")?.json()?;
    let lasting = || entries(&project["services"]).filter(|(key, _)| !is_job(project, key));
    let mut count = 0;
    for (key, service) in lasting() {
        let info = deployed
            .iter()
            .find(|info| info.service.spec.env.get("WHO") == Some(key));
        let task = format!("{}.1", info.with_context(|| format!("{key} is missing"))?.name);
        let mut questions = BTreeSet::new();
        for (who, peer) in lasting() {
            for (_, on) in entries(&peer["networks"]).filter(|(name, _)| service["networks"].get(name).is_some()) {
                let names = [&on["aliases"], &on["ipv4_address"], &peer["container_name"]]
                    .into_iter()
                    .flat_map(strings);
                questions.extend(
                    names
                        .chain([who.as_str()])
                        .map(|name| (format!("{name}:7357"), who.as_str())),
                );
            }
        }
        let (urls, answers): (Vec<_>, Vec<_>) = questions.into_iter().unzip();
        if !urls.is_empty() {
            let mut ask = vec!["netctl", "exec", &task, "--", "/bin/wget", "-Y", "off", "-qO-"];
            ask.extend(urls.iter().map(String::as_str));
            let got = scene.manager.run(&ask)?.ok()?.stdout;
            ensure!(got.lines().eq(answers), "{task} asked {urls:?} and got {got:?}");
            count += urls.len();
        }
    }
    Ok(count)
}
