//! Devices and privileges of container tasks. Each host has a `/dev` of its own, with real device nodes.
//!
//! No real GPU takes part. Files stand in for NVIDIA's list of GPUs, and a script for its hook. For AMD, a CDI file
//! whose devices only set variables stands in.

mod gpus;
mod nodes;
mod privileges;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output, eventually};
use serde_json::{Value, json};
use tests::{containers::in_task, docker_api, in_lab};

const LIMIT: Duration = Duration::from_secs(60);

const OWN_DEVICES: &str = "
mkdir /run/dev
mount -t tmpfs -o mode=755 tmpfs /run/dev
cd /dev
cp -a null zero full random urandom tty ptmx fd stdin stdout stderr /run/dev
mkdir /run/dev/pts /run/dev/shm /run/machine-dev
mount --rbind /dev /run/machine-dev
mount --bind pts /run/dev/pts
mount --rbind /run/dev /dev
mount -t tmpfs tmpfs /proc/driver";

/// A runtime that puts its first argument before the container's host name.
const RUNTIME: &str = r#"
cat > /usr/local/bin/marking <<'END'
#!/bin/sh
mark=$1; shift
for word; do
    [ "$last" != --bundle ] || sed -i "s/\"hostname\":\"/&$mark-/" "$word/config.json"
    last=$word
done
exec runc "$@"
END
chmod +x /usr/local/bin/marking"#;

/// Only n2 has `/dev/fuse`, the runtime `marking`, and what `equip` adds.
fn form(lab: &Lab, equip: impl FnOnce(&Host) -> Result<()>) -> Result<(&Host, &Host)> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    for node in [n1, n2] {
        node.script(OWN_DEVICES, &[])?;
    }
    n2.configure_docker(
        json!({"runtimes": {"marking": {"path": "/usr/local/bin/marking", "runtimeArgs": ["marked"]}}}),
    )?;
    n2.script(RUNTIME, &[])?;
    n2.script("cp -a /run/machine-dev/fuse /dev", &[])?;
    equip(n2)?;
    docker_api::form_cluster(lab)?;
    for node in ["n1", "n2"] {
        shows(n1, &format!("node inspect {node}"), "urandom")?;
    }
    Ok((n1, n2))
}

fn create(host: &Host, name: &str, flags: &str) -> Result<Output> {
    host.netctl(&format!("service create {name} --image lab:1 --no-resolve-image --stop-grace 0s --drain-timeout 0s --update-monitor 1s --rollback-monitor 1s {flags} -- sleep 900"))
}

fn refused(output: Output, why: &str) -> Result<()> {
    ensure!(
        !output.success() && output.all().contains(why),
        "not refused with {why:?}: {}",
        output.all()
    );
    Ok(())
}

/// Waits until netctl's output has `text`.
fn shows(host: &Host, line: &str, text: &str) -> Result<()> {
    eventually(&format!("{text:?} in {line}"), LIMIT, || {
        let output = host.netctl(line)?.all();
        ensure!(output.contains(text), "{output}");
        Ok(true)
    })
    .map(drop)
}

/// Waits until a script in a task prints these words.
fn sees(host: &Host, task: &str, script: &str, words: &str) -> Result<()> {
    eventually(&format!("{words:?} from {script} in {task}"), LIMIT, || {
        let output = in_task(host, task, script)?;
        ensure!(output.split_whitespace().eq(words.split(' ')), "{output}");
        Ok(true)
    })
    .map(drop)
}

/// Compares what dockerd has received for a task with what it receives from `docker create FLAGS`.
fn equals_dockers(host: &Host, task: &str, flags: &str) -> Result<()> {
    let config = |line: String| -> Result<Value> {
        let id = host.docker(&line)?.ok()?.stdout;
        let all: Value = host.docker(&format!("inspect {}", id.trim()))?.json()?;
        Ok(all[0]["HostConfig"].clone())
    };
    let ours = config(format!("ps -qf label=netd.task={task}"))?;
    let dockers = config(format!("create {flags} lab:1 true"))?;
    for key in [
        "Devices",
        "DeviceRequests",
        "Privileged",
        "ShmSize",
        "PidMode",
        "IpcMode",
    ] {
        let expected = dockers.get(key).context(key)?;
        ensure!(
            ours[key] == *expected,
            "{key} is {}, but {flags} gives {expected}",
            ours[key]
        );
    }
    Ok(())
}

#[test]
fn tasks_get_devices_and_gpus() {
    in_lab("devices", 2, |lab| {
        let (n1, n2) = form(lab, gpus::install)?;
        nodes::refusals(n1).context("refusals")?;
        nodes::plugged_in_later(n1, n2).context("a loop device")?;
        gpus::counted(n1, n2).context("counted GPUs")?;
        gpus::shared(n1, n2).context("shared GPUs")
    });
}

#[test]
#[ignore = "lane docker"]
fn privileges_come_and_go() {
    in_lab("privileges", 2, |lab| {
        let (n1, n2) = form(lab, |_| Ok(()))?;
        nodes::on_another_node(n1).context("an update to another node's device")?;
        privileges::by_flags(n1, n2, false).context("flags")?;
        privileges::by_labels(n1, n2).context("labels")?;
        privileges::denied(n1).context("privileged-tasks=deny")
    });
}

#[test]
#[ignore = "lane docker"]
fn a_privileged_task_comes_and_goes() {
    in_lab("privileged", 2, |lab| {
        let (n1, n2) = form(lab, |_| Ok(()))?;
        privileges::by_flags(n1, n2, true)
    });
}

#[test]
#[ignore = "lane docker"]
fn a_cdi_file_gives_devices_and_variables() {
    in_lab("cdi", 2, |lab| {
        let (n1, n2) = form(lab, |_| Ok(()))?;
        nodes::cdi(n1, n2)
    });
}

#[test]
#[ignore = "lane docker"]
fn a_cdi_file_is_enough_for_amds_gpus() {
    in_lab("amd-gpus", 2, |lab| gpus::of_amd(form(lab, gpus::install_amd)?.0));
}
