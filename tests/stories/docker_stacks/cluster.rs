//! A cluster with a private registry, and checks of the stacks in it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};
use serde_json::Value;
use tests::{containers::wait_for_containers, docker_api};

/// Stack files keep their own delays and intervals of health checks.
const PATIENCE: Duration = Duration::from_secs(180);

/// Ignores its arguments, so that a service can keep its `command`.
const IDLE: &str = r#"ENTRYPOINT ["sh", "-c", "trap 'exit 0' TERM; sleep 86400 & wait", "idle"]"#;

/// Returns the name of an image with the tags 1 and 2. Every node is logged in to its registry.
pub(crate) fn form(lab: &Lab) -> Result<String> {
    docker_api::form_cluster(lab)?;
    let (manager, registry) = (lab.host("n1")?, lab.client()?.start_registry()?);
    lab.nodes().iter().try_for_each(|node| node.docker_login(&registry))?;
    let image = format!("{registry}/idle");
    for tag in [1, 2] {
        manager.import_image(&format!("{image}:{tag}"), &[], &[IDLE, &format!("ENV RELEASE={tag}")])?;
        manager.docker(&format!("push {image}:{tag}"))?.ok()?;
    }
    Ok(image)
}

pub(crate) fn list(manager: &Host, target: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(docker_api::get(manager, target)?)?)
}

pub(crate) fn wait_for(what: &str, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let pause = |_: &anyhow::Error| std::thread::sleep(Duration::from_millis(250));
    eventually(what, PATIENCE, || check().inspect_err(pause).map(|()| true)).map(drop)
}

/// Whether a change replaces tasks shows at once in the generation of their service, and later in the containers.
pub(crate) fn generations_and_containers(lab: &Lab) -> Result<(BTreeMap<String, u64>, Vec<String>)> {
    let services: Vec<model::api::ServiceInfo> = lab.host("n1")?.netctl("service ls -o json")?.json()?;
    let generations = services
        .iter()
        .map(|info| (info.name.to_string(), info.service.generation));
    Ok((generations.collect(), running_containers(lab)?))
}

/// Asks the engines themselves.
pub(crate) fn running_containers(lab: &Lab) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for node in lab.nodes() {
        ids.extend(node.docker("ps -q")?.ok()?.stdout.lines().map(str::to_owned));
    }
    ids.sort();
    Ok(ids)
}

pub(crate) fn check_no_objects(manager: &Host) -> Result<()> {
    for noun in ["service", "secret", "config", "network"] {
        let names = manager.netctl(&format!("{noun} ls -q"))?.ok()?.stdout;
        ensure!(names.lines().all(|name| name == "default"), "left over: {noun} {names}");
    }
    Ok(())
}

pub(crate) fn wait_until_empty(lab: &Lab) -> Result<()> {
    wait_for("an empty cluster", || {
        for node in lab.nodes() {
            let left = node.netctl("endpoint ls -q")?.ok()?.stdout;
            ensure!(left.is_empty(), "left over: endpoint {left}");
        }
        check_no_objects(lab.host("n1")?)
    })?;
    wait_for_containers(lab, 0)
}
