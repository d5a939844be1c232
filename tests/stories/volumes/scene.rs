//! Services that each have a volume of their own name at `/mnt`.

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use model::api::{RecordedCopy, TaskState};
use tests::managers::{SETTLED, fresh};
use tests::tasks_of;

pub(super) fn folder(host: &Host, volume: &str) -> String {
    format!("{}/volumes/{volume}", host.folder().display())
}

pub(crate) fn create(manager: &Host, name: &str, flags: &str) -> Result<()> {
    let mount = format!("--mount type=volume,source={name},target=/mnt");
    manager
        .netctl(&format!(
            "service create {name} --network app --stop-grace-period 1s {mount} {flags} -- sleep 86400"
        ))?
        .ok()
        .map(drop)
}

/// Waits until the only task runs on `node`, and the log has its data there alone.
pub(super) fn runs_on(manager: &Host, name: &str, node: &str) -> Result<()> {
    eventually(&format!("{name} to run on {node}"), SETTLED * 2, || {
        let tasks = tasks_of(manager, name)?;
        let running = tasks
            .iter()
            .filter(|task| task.desired && task.state == TaskState::Running);
        ensure!(running.map(|task| &task.hostname).eq([node]), "{tasks:?}");
        let register: Vec<RecordedCopy> = serde_json::from_str(&fresh(manager, "/v1/volumes/register")?)?;
        let used = register
            .iter()
            .filter(|copy| copy.name == name && !copy.services.is_empty());
        ensure!(used.map(|copy| &copy.hostname).eq([node]), "{register:?}");
        Ok(true)
    })
    .map(drop)
}

pub(crate) fn says(host: &Host, line: &str, words: &str) -> Result<()> {
    eventually(&format!("{line} to say {words}"), SETTLED, || {
        let said = host.netctl(line)?.all();
        ensure!(
            said.split_whitespace().collect::<Vec<_>>().join(" ").contains(words),
            "{said}"
        );
        Ok(true)
    })
    .map(drop)
}

pub(super) fn refuses(host: &Host, line: &str, words: &str) -> Result<()> {
    let output = host.netctl(line)?;
    ensure!(!output.success() && output.stderr.contains(words), "{line}: {output:?}");
    Ok(())
}

pub(crate) fn status_passes(host: &Host) -> Result<()> {
    eventually("the status to pass", SETTLED, || {
        host.netctl("status")?.ok().map(|_| true)
    })
    .map(drop)
}

/// Waits until the first task of a service runs on `node`, and prints `expected` for `script`.
pub(crate) fn prints_on(manager: &Host, name: &str, node: &str, script: &str, expected: &str) -> Result<()> {
    eventually(&format!("{name} to print {expected:?} on {node}"), SETTLED * 2, || {
        let tasks = tasks_of(manager, name)?;
        let running = tasks
            .iter()
            .filter(|task| task.desired && task.state == TaskState::Running);
        ensure!(running.map(|task| &task.hostname).eq([node]), "{tasks:?}");

        let printed = tests::containers::in_task(manager, &format!("{name}.1"), script)?;
        ensure!(printed == expected, "{script} prints {printed:?}");
        Ok(true)
    })
    .map(drop)
}

/// Makes new tasks start on n2. The caller activates the other nodes afterwards.
pub(crate) fn pause_all_but_n2(lab: &lab::Lab) -> Result<()> {
    for node in lab.nodes().iter().filter(|node| node.name() != "n2") {
        lab.host("n1")?.netctl(&format!("node pause {}", node.name()))?.ok()?;
    }
    Ok(())
}
