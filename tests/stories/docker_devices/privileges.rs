//! Privileges, namespaces and runtimes, by flags and by labels, and the setting that forbids them.

use anyhow::{Result, ensure};
use lab::Host;
use tests::{containers::in_task, docker_api::docker};

use super::{create, equals_dockers, refused, sees, shows};

/// Prints a word for each setting in effect, and `eth0` for the task's network.
const EFFECTS: &str = "
mount -t tmpfs tmpfs /home && echo privileged
pidof dockerd >/dev/null && echo pid
test -e /dev/shm/of-host && echo ipc
grep ' /dev/shm ' /proc/mounts | grep -o size=3072k
hostname | grep -o marked
ls /sys/class/net | grep eth0";

const LABELS: &str = "netd.devices: '/dev/fuse:/dev/f', netd.shm-size: 3m, netd.runtime: marking, netd.pid: host";

fn write_stack(host: &Host, labels: &str) -> Result<()> {
    let service = "image: 'lab:1', command: sleep 900, stop_grace_period: 1s";
    let file = format!("version: '3.8'\nservices:\n  app: {{{service}, deploy: {{labels: {{{labels}}}}}}}\n");
    Ok(std::fs::write(host.path_from_outside("/run/stack.yml"), file)?)
}

pub(super) fn by_flags(n1: &Host, n2: &Host, privileged: bool) -> Result<()> {
    n2.sh("touch /dev/shm/of-host")?.ok()?;
    let flags = &format!("--privileged={privileged} --pid host --ipc host --runtime marking");
    let effects = &format!("{}pid ipc marked eth0", if privileged { "privileged " } else { "" });
    create(n1, "agent", flags)?.ok()?;
    sees(n1, "agent.1", EFFECTS, effects)?;
    equals_dockers(n2, "agent.1", flags)?;
    shows(n1, "service inspect agent", "marking")?;

    // No PID namespace ends with this task.
    in_task(n1, "agent.1", "setsid sleep 7654 >/dev/null 2>&1 & sleep 0.2")?;
    ensure!(n2.processes("7654")?.len() == 1);
    n1.netctl("service update agent --privileged=false --pid private --ipc= --runtime= --shm-size 3m")?
        .ok()?;
    sees(n1, "agent.1", EFFECTS, "size=3072k eth0")?;
    ensure!(n2.processes("7654")?.is_empty(), "a process has outlived its task");
    n1.netctl("service rollback agent")?.ok()?;
    sees(n1, "agent.1", EFFECTS, effects)?;

    create(n1, "outside", "--host-network --runtime marking")?.ok()?;
    sees(n1, "outside.1", "hostname | grep -o marked", "marked")?;
    n1.netctl("service rm agent")?.ok()?;
    n1.netctl("service rm outside")?.ok().map(drop)
}

pub(super) fn by_labels(n1: &Host, n2: &Host) -> Result<()> {
    write_stack(n1, "netd.devices: /dev/sdx")?;
    let output = n1.netctl("stack deploy -c /run/stack.yml s")?;
    ensure!(!output.all().contains("created"), "{}", output.all());
    refused(output, "no node has the device /dev/sdx")?;
    let deploy = || docker(n1, "stack deploy --resolve-image never -c /run/stack.yml s");
    refused(deploy()?, "no node has the device /dev/sdx")?;

    write_stack(n1, LABELS)?;
    deploy()?.ok()?;
    sees(n1, "s_app.1", EFFECTS, "pid size=3072k marked eth0")?;
    equals_dockers(n2, "s_app.1", "--device /dev/fuse:/dev/f --shm-size 3m --pid host")?;
    refused(n1.netctl("cluster update privileged-tasks=deny")?, "s_app (--device)")?;
    write_stack(n1, "")?;
    deploy()?.ok()?;
    sees(n1, "s_app.1", EFFECTS, "eth0")
}

pub(super) fn denied(n1: &Host) -> Result<()> {
    n1.netctl("cluster update privileged-tasks=deny")?.ok()?;
    write_stack(n1, LABELS)?;
    for output in [
        create(n1, "agent", "--privileged")?,
        n1.netctl("service update s_app --ipc host")?,
        n1.netctl("service rollback s_app")?,
        n1.netctl("stack deploy -c /run/stack.yml s")?,
        docker(n1, "stack deploy --resolve-image never -c /run/stack.yml s")?,
        docker(n1, "service rollback -d s_app")?,
        docker(n1, "service update -d --container-label-add netd.privileged=true s_app")?,
    ] {
        refused(output, "the cluster has privileged-tasks=deny")?;
    }
    n1.netctl("cluster update privileged-tasks=allow")?.ok()?;
    create(n1, "agent", "--privileged --detach")?.ok().map(drop)
}
