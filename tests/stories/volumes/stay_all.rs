//! Process tasks with an unnamed volume, a bind of data, and a bind of a socket.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{
    containers::in_task,
    managers::{SETTLED, fresh},
    tasks_of,
};

use super::scene::{pause_all_but_n2, prints_on, refuses, says, status_passes};

/// Each host has its own `/run`, and only this part of it counts as data.
const DISK: &str = "/run/media";
const READ: &str = "cat /mnt/rows";

pub(super) fn story(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    lab.form_cluster_with("--set format=0.6 --set volumes=move")?;
    tests::create_app_network(n1)?;
    n1.netctl("cluster update node-grace=1s")?.ok()?;
    for node in lab.nodes() {
        node.script("mkdir -p $1/rows; mkfifo $1/pipe", &[DISK])?;
    }

    pause_all_but_n2(lab)?;
    create(n1, "unnamed", "type=volume,target=/mnt")?;
    create(n1, "bound", &format!("type=bind,source={DISK}/rows,target=/mnt"))?;
    create(n1, "piped", &format!("type=bind,source={DISK}/pipe,target=/etc/shells"))?;
    n1.netctl("node activate n1")?.ok()?;
    for name in ["unnamed", "bound"] {
        in_task(n1, &format!("{name}.1"), "echo row >/mnt/rows")?;
    }

    running_tasks_keep_their_data(n1).context("finishing the upgrade")?;
    only_data_waits_for_its_node(n1, lab.host("n2")?).context("an outage")?;
    a_drain_moves_all_data_or_stops_nothing(n1).context("a drain")?;
    status_passes(n1)
}

fn create(manager: &Host, name: &str, mount: &str) -> Result<()> {
    let flags = format!("--network app --stop-grace-period 1s --update-monitor 100ms --mount {mount}");
    manager
        .netctl(&format!("service create {name} {flags} -- sleep 86400"))?
        .ok()
        .map(drop)
}

fn pid_of(manager: &Host, name: &str) -> Result<u32> {
    let tasks = tasks_of(manager, name)?;
    tasks
        .iter()
        .find(|task| task.desired)
        .and_then(|task| task.pid)
        .context("no task runs")
}

fn running_tasks_keep_their_data(n1: &Host) -> Result<()> {
    let before = pid_of(n1, "unnamed")?;
    says(n1, "cluster upgrade", "unnamed will keep its unnamed volume at /mnt")?;
    n1.netctl("cluster upgrade --finish --set encryption=off")?.ok()?;

    eventually("the unnamed volume to be recorded", SETTLED, || {
        Ok(fresh(n1, "/v1/volumes/register")?.contains(r#""unnamed_target":"/mnt""#))
    })?;
    ensure!(pid_of(n1, "unnamed")? == before, "the upgrade has restarted the task");

    for name in ["unnamed", "bound"] {
        for change in [
            format!("service update {name} --env-add A=1 --update-order start-first"),
            format!("service scale {name}=0"),
            format!("service scale {name}=1"),
        ] {
            n1.netctl(&change)?.ok()?;
        }
        prints_on(n1, name, "n2", READ, "row")?;
    }
    Ok(())
}

fn only_data_waits_for_its_node(n1: &Host, n2: &Host) -> Result<()> {
    let lost_pid = pid_of(n1, "unnamed")?;
    n2.power_cut()?;
    says(
        n1,
        "service ps unnamed",
        "waits for n2, which has its unnamed volume at /mnt",
    )?;
    says(
        n1,
        "service ps bound",
        &format!("waits for n2, which has its folder {DISK}/rows"),
    )?;
    says(
        n1,
        "service ps unnamed",
        "only a cache, add the label netd.volumes=move",
    )?;
    prints_on(n1, "piped", "n1", "echo runs", "runs")?;

    n2.power_on()?;
    // Until n2 reports again, the leader shows the task from before the outage as running.
    eventually("the report of the new task", SETTLED * 2, || {
        Ok(pid_of(n1, "unnamed")? != lost_pid)
    })?;
    prints_on(n1, "unnamed", "n2", READ, "row")?;
    prints_on(n1, "bound", "n2", READ, "row")
}

fn a_drain_moves_all_data_or_stops_nothing(n1: &Host) -> Result<()> {
    let drain = "node drain n2 --move-volumes";
    let before = pid_of(n1, "unnamed")?;
    refuses(n1, drain, &format!("bound stays with {DISK}/rows on n2"))?;
    n1.netctl("service update bound --volumes move")?.ok()?;
    refuses(n1, drain, &format!("bound may write to {DISK}/rows on n2"))?;
    ensure!(pid_of(n1, "unnamed")? == before, "a refused drain has stopped a task");

    n1.script("echo copy >$1/rows/rows", &[DISK])?;
    n1.netctl(&format!("{drain} --ignore-binds"))?.ok()?;
    prints_on(n1, "unnamed", "n1", READ, "row")?;

    // The bind's former node must not call the task back from its new files.
    prints_on(n1, "bound", "n1", READ, "copy")?;
    n1.netctl("node activate n2")?.ok()?;
    n1.netctl("service update bound --volumes stay --env-add B=1")?.ok()?;
    prints_on(n1, "bound", "n1", READ, "copy")
}
