//! Containers whose images declare volumes, managed with the `docker` command.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{
    containers::{form_docker_cluster, in_task},
    managers::SETTLED,
};

use crate::volumes::scene::{pause_all_but_n2, prints_on, says, status_passes};

const READ: &str = "cat /data/rows";
const STACK: &str = "
version: '3.8'
x-task: &task
  command: [sleep, '86400']
  stop_grace_period: 1s
services:
  new: {<<: *task, image: store}
  cache: {<<: *task, image: cache}
  running: {<<: *task, image: store, deploy: {labels: {netd.volumes: move}}}
  named: {<<: *task, image: cache, volumes: ['rows:/data'], deploy: {labels: {netd.volumes: move}}}
volumes:
  rows:
";

pub(super) fn story(lab: &Lab) -> Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    form_docker_cluster(lab, false)?;
    n1.start_docker_api()?;
    n1.netctl("cluster update node-grace=1s")?.ok()?;
    for node in lab.nodes() {
        node.import_image("store", &[], &["VOLUME /data /var/cache/store"])?;
        node.import_image("cache", &[], &["VOLUME /var/cache/store"])?;
    }

    pause_all_but_n2(lab)?;
    n1.script(r#"printf %s "$1" >/run/stack.yml"#, &[STACK])?;
    docker(n1, "stack deploy -c /run/stack.yml s")?;
    for name in ["s_new", "s_running", "s_named"] {
        prints_on(n1, name, "n2", "echo row >/data/rows; cat /data/rows", "row")?;
    }
    prints_on(n1, "s_cache", "n2", "echo runs", "runs")?;
    n1.netctl("node activate n1")?.ok()?;

    updates_keep_the_data(n1, n2).context("updates")?;
    only_data_waits_for_its_node(n1, n2).context("an outage")?;
    a_drain_moves_the_volumes_of_every_policy(lab, n1).context("a drain")
}

fn docker(manager: &Host, line: &str) -> Result<String> {
    Ok(manager
        .docker(&format!("-H unix:///run/netd/docker.sock {line}"))?
        .ok()?
        .stdout)
}

fn updates_keep_the_data(n1: &Host, n2: &Host) -> Result<()> {
    // One change both sets the policy and replaces the task.
    docker(
        n1,
        "service update -d --label-add netd.volumes=stay --env-add A=1 s_running",
    )?;
    docker(n1, "service update -d --env-add A=1 s_new")?;
    for name in ["s_new", "s_running"] {
        prints_on(n1, name, "n2", "echo $A $(cat /data/rows)", "1 row")?;
    }

    // Scaling to 0 removes the containers. Their caches go with them.
    docker(n1, "service scale -d s_new=0 s_running=0")?;
    eventually("the containers to go", SETTLED * 2, || {
        let names = n2.docker("ps -a --format {{.Names}}")?.ok()?.stdout;
        ensure!(!names.contains("s_new") && !names.contains("s_running"), "{names}");
        let unused = n2.docker("volume ls -qf dangling=true")?.ok()?.stdout;
        ensure!(unused.lines().count() == 2, "{unused}");
        Ok(true)
    })?;
    docker(n1, "service scale -d s_new=1 s_running=1")?;
    for name in ["s_new", "s_running"] {
        prints_on(n1, name, "n2", READ, "row")?;
    }
    Ok(())
}

fn only_data_waits_for_its_node(n1: &Host, n2: &Host) -> Result<()> {
    n2.power_cut()?;
    prints_on(n1, "s_cache", "n1", "echo runs", "runs")?;
    prints_on(n1, "s_named", "n1", "ls /data", "")?;
    for (line, words) in [
        ("service ps --no-trunc s_new", "which has its unnamed volume at /data"),
        ("service ps s_named", "data left behind"),
        ("stack ps --no-trunc s", "has left its volume s_rows behind on n2"),
    ] {
        eventually(&format!("docker {line} to say {words}"), SETTLED, || {
            let said = docker(n1, line)?;
            ensure!(said.contains(words), "{said}");
            Ok(true)
        })?;
    }

    n2.start_docker()?;
    n2.power_on()?;
    for name in ["s_new", "s_running"] {
        prints_on(n1, name, "n2", READ, "row")?;
    }
    says(n1, "stack ps s", "note: s_named.1 has left its volume s_rows")?;
    status_passes(n1)
}

fn a_drain_moves_the_volumes_of_every_policy(lab: &Lab, n1: &Host) -> Result<()> {
    pause_all_but_n2(lab)?;
    n1.netctl("service create plain --network app --image store --volumes move --stop-grace-period 1s -- sleep 86400")?
        .ok()?;
    in_task(n1, "plain.1", "echo row >/data/rows")?;
    n1.netctl("node activate n1")?.ok()?;

    let mut drain = n1.spawn("drain", &["netctl", "node", "drain", "n2", "--move-volumes"])?;
    drain.wait(SETTLED * 6)?.ok()?;
    for name in ["s_new", "s_running", "plain"] {
        prints_on(n1, name, "n1", READ, "row")?;
    }
    Ok(())
}
