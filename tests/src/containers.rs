//! Steps for clusters whose tasks are containers.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use lab::{Host, Lab, eventually};
use serde_json::json;

/// Removes what a reboot removes of the daemons: their mounts, namespaces, pinned programs and folders in `/run`.
const FORGET: &str = "
cut -d' ' -f2 /proc/mounts | grep -E '^/run/(netd|netd-run|docker|docker-data|containerd)/' | sort -r | xargs -r umount -l
rm -rf /run/netd /run/netd-run /run/docker /run/docker.pid /run/docker.sock /run/containerd /sys/fs/bpf/netd";

/// Cuts a host's power. Its daemons then start as after a reboot.
pub fn crash(host: &Host) -> anyhow::Result<()> {
    host.power_cut()?;
    host.script(FORGET, &[]).map(drop)
}

/// Starts Docker on every node, installs netd's runtime as a user does, and forms the cluster with the network `app`.
pub fn form_docker_cluster(lab: &Lab, live_restore: bool) -> anyhow::Result<()> {
    for node in lab.nodes() {
        node.configure_docker(json!({"live-restore": live_restore}))?;
    }
    lab.start_docker()?;
    for node in lab.nodes() {
        node.sh("netd-run setup-docker")?.ok()?;
    }
    lab.form_cluster()?;
    crate::create_app_network(lab.host("n1")?).map(drop)
}

/// The ids of all containers on these hosts, stopped ones included.
pub fn container_ids(hosts: &[Host]) -> anyhow::Result<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    for host in hosts {
        ids.extend(host.docker("ps -aq")?.ok()?.stdout.lines().map(str::to_owned));
    }
    Ok(ids)
}

/// Waits until the nodes have `count` containers in all.
pub fn wait_for_containers(lab: &Lab, count: usize) -> anyhow::Result<()> {
    eventually(&format!("{count} containers"), Duration::from_secs(60), || {
        let ids = container_ids(lab.nodes())?;
        ensure!(ids.len() == count, "the nodes have {ids:?}");
        Ok(true)
    })
    .map(drop)
}

/// Runs a shell script in a task by `netctl exec`, and returns its trimmed output.
pub fn in_task(host: &Host, task: &str, script: &str) -> anyhow::Result<String> {
    let output = host.run(&["netctl", "exec", task, "--", "sh", "-c", script])?.ok()?;
    Ok(output.stdout.trim().to_owned())
}
