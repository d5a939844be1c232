//! Nodes whose hosts answer, and that do not serve: traffic, tasks, addresses and `status` follow the evidence.

mod floating;
mod outages;
mod placement;
mod processes;
mod underlay;

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{
    all_answered, create_app_network, create_web,
    half_alive::{Requests, TRY_LIMIT},
};

const LIMIT: Duration = Duration::from_secs(60);

/// A task of `web` on every node, behind port 80.
pub(crate) fn publish_web(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;
    create_web(lab, "app", lab.nodes().len())?;
    n1.netctl("service publish web 80")?.ok().map(drop)
}

/// Waits until a command prints the words, and returns its exit code.
fn says(host: &Host, line: &str, words: &str) -> Result<i32> {
    let (code, _) = lab::until(&format!("`{line}` on {} to say {words:?}", host.name()), LIMIT, || {
        let said = host.netctl(line)?;
        ensure!(said.all().contains(words), "{}", said.all());
        Ok(Some(said.code))
    })?;
    Ok(code)
}

/// Waits until port 80 of `entrance` leads to the tasks on exactly these nodes, and no request fails.
fn wait_for_backends(lab: &Lab, entrance: &Host, nodes: &[&str]) -> Result<()> {
    let what = format!("{} to use the tasks on {nodes:?}", entrance.name());
    eventually(&what, LIMIT, || {
        let seen = all_answered(lab.client()?, None, &format!("--to {} -n 60", entrance.at(80)))?;
        ensure!(seen.hosts().iter().eq(nodes), "{seen}");
        Ok(true)
    })
    .map(drop)
}

/// Waits until requests to all targets have succeeded for 3 s. Returns how long they had failed.
fn recovers(lab: &Lab, targets: &[String]) -> Result<Duration> {
    let mut requests = Requests::start(lab.client()?, None, targets)?;
    let (failed_for, _) = lab::until("requests to succeed", LIMIT, || {
        let last = requests.last_failure(targets)?.unwrap_or_default();
        Ok((requests.age() > last + TRY_LIMIT + Duration::from_secs(3)).then_some(last))
    })?;
    Ok(failed_for)
}

pub(crate) fn all_is_well(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        eventually("status to succeed", LIMIT, || node.netctl("status")?.ok().map(|_| true))?;
    }
    Ok(())
}
