//! Steps that create a service, read its tasks and wait for them.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, Lab, Output, eventually};
use model::api::{ServiceView, TaskState, TaskView};
use model::intent::Vip;

use crate::nodes::status;

/// The service of every step that takes no name.
pub const SERVICE: &str = "web";

/// Creates the network `app`, with both address families.
pub fn create_app_network(host: &Host) -> anyhow::Result<Output> {
    host.netctl("network create app --subnet 10.77.0.0/16 --ipv6")?.ok()
}

/// Runs the command of [`create_web`] and waits for nothing more.
pub fn start_web(host: &Host, network: &str, replicas: usize) -> anyhow::Result<Output> {
    let (line, tool) = (
        format!("netctl service create {SERVICE} --network {network} --replicas {replicas} --"),
        host.tool(),
    );
    let argv: Vec<&str> = line.split(' ').chain([&tool, "serve", "--port", "80"]).collect();
    host.run(&argv)?.ok()
}

/// Creates [`SERVICE`] with tasks on port 80, and waits until they run and every node forwards to them.
pub fn create_web(lab: &Lab, network: &str, replicas: usize) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    start_web(n1, network, replicas)?;
    running(n1, replicas)?;
    known(lab, SERVICE, u32::try_from(replicas)?)
}

/// Waits until every member sees `count` ready tasks of a service. netctl waits only for the log and its own node;
/// other nodes learn of endpoints slightly later.
pub fn known(lab: &Lab, service: &str, count: u32) -> anyhow::Result<()> {
    let member = |n: &&Host| status(n).is_ok_and(|s| s.me.is_some());
    for node in lab.nodes().iter().filter(member) {
        let what = format!("{} to see {count} ready tasks of {service}", node.name());
        eventually(&what, Duration::from_secs(20), || {
            let seen = inspect_service(node, service)?;
            ensure!(seen.ready == count, "it sees {}", seen.ready);
            Ok(true)
        })?;
    }
    Ok(())
}

/// Waits until exactly `count` tasks of [`SERVICE`] are wanted and all run.
pub fn running(host: &Host, count: usize) -> anyhow::Result<()> {
    eventually(&format!("{count} running tasks"), Duration::from_secs(40), || {
        let wanted = desired_tasks(host)?;
        let run = wanted.iter().filter(|t| t.state == TaskState::Running).count();
        ensure!(
            wanted.len() == count && run == count,
            "{run} of {} wanted tasks run",
            wanted.len()
        );
        Ok(true)
    })?;
    Ok(())
}

pub fn inspect_service(host: &Host, name: &str) -> anyhow::Result<ServiceView> {
    host.netctl(&format!("service inspect {name} -o json"))?.json()
}

/// The VIP of a service on its first network.
pub fn vip_of(host: &Host, name: &str) -> anyhow::Result<Vip> {
    let vips = inspect_service(host, name)?.service.vips;
    vips.values()
        .next()
        .copied()
        .with_context(|| format!("{name} has no VIP"))
}

/// The tasks of a service, former ones included.
pub fn tasks_of(host: &Host, name: &str) -> anyhow::Result<Vec<TaskView>> {
    host.netctl(&format!("service ps {name} -o json"))?.json()
}

pub fn tasks(host: &Host) -> anyhow::Result<Vec<TaskView>> {
    tasks_of(host, SERVICE)
}

pub fn desired_tasks(host: &Host) -> anyhow::Result<Vec<TaskView>> {
    Ok(tasks(host)?.into_iter().filter(|t| t.desired).collect())
}

/// The host names of the desired tasks.
pub fn homes(host: &Host) -> anyhow::Result<BTreeSet<String>> {
    Ok(desired_tasks(host)?.into_iter().map(|t| t.hostname).collect())
}

/// The IPv4 addresses of the desired tasks.
pub fn task_addresses(host: &Host) -> anyhow::Result<BTreeSet<String>> {
    let all = desired_tasks(host)?.into_iter().flat_map(|t| t.addresses);
    Ok(all.filter(|a| !a.contains(':')).collect())
}

/// A node other than `host` that runs a task.
pub fn backend_beside<'a>(lab: &'a Lab, host: &Host) -> anyhow::Result<&'a Host> {
    let name = homes(host)?
        .into_iter()
        .find(|h| h != host.name())
        .context("every task runs on n1")?;
    lab.host(&name)
}

/// Waits until the slots of a dead node are placed on other nodes.
pub fn placed_elsewhere(host: &Host, dead: &Host) -> anyhow::Result<Duration> {
    // node_grace (10 s) counts from the confirmed death.
    eventually("its slots to be placed elsewhere", Duration::from_secs(25), || {
        Ok(!homes(host)?.contains(dead.name()))
    })
}

/// Kills the process of a task and waits until the task runs again on the same node. Returns that node and the wait.
pub fn kill_task_until_restarted<'a>(lab: &'a Lab, host: &Host) -> anyhow::Result<(&'a Host, Duration)> {
    let task = desired_tasks(host)?.into_iter().next().context("no task is desired")?;
    let home = lab.host(&task.hostname)?;
    let pids = home.processes("lab-tool serve --port 80")?;
    home.kill_process(*pids.first().context("the task has no process")?)?;
    let took = eventually("the task to be started again", Duration::from_secs(20), || {
        let mut same = tasks(host)?
            .into_iter()
            .filter(|t| t.id == task.id && t.hostname == task.hostname);
        Ok(same.any(|t| t.restarts > task.restarts && t.state == TaskState::Running))
    })?;
    Ok((home, took))
}
