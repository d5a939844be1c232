//! `--gpus`, as far as a machine without a GPU shows it: up to dockerd's call of NVIDIA's hook.

use anyhow::{Result, ensure};
use lab::Host;
use tests::containers::in_task;

use super::{create, equals_dockers, refused, sees, shows};

/// Stands in for the driver's list and for the hook. dockerd offers its GPU driver if it finds the latter.
const STAND_INS: &str = r#"
for n in 1 2 3; do
    gpu=/proc/driver/nvidia/gpus/0000:0$n:00.0
    mkdir -p $gpu
    printf 'Model: \t\t None\nGPU UUID: \t GPU-%s\nGPU Excluded:\t No\n' $n$n > $gpu/information
done
printf '#!/bin/sh\necho $1 >> /run/hook-calls\n' > /usr/local/bin/nvidia-container-runtime-hook
chmod +x /usr/local/bin/nvidia-container-runtime-hook"#;

/// dockerd tells the hook the GPUs in this variable.
const VISIBLE: &str = "xargs -0n1 </proc/1/environ | sed -n s/^NVIDIA_VISIBLE_DEVICES=//p";

const AMD_CDI_FILE: &str = r#"
mkdir -p /etc/cdi
echo 'cdiVersion: 0.5.0
kind: amd.com/gpu
devices:
  - {name: "0", containerEdits: {env: [CARD0=yes]}}
  - {name: "1", containerEdits: {env: [CARD1=yes]}}
  - {name: all, containerEdits: {env: [CARD0=yes, CARD1=yes]}}' > /etc/cdi/amd.yaml"#;

pub(super) fn install(host: &Host) -> Result<()> {
    host.script(STAND_INS, &[]).map(drop)
}

pub(super) fn counted(n1: &Host, n2: &Host) -> Result<()> {
    create(n1, "pair", "--gpus 2")?.ok()?;
    sees(n1, "pair.1", VISIBLE, "0,1")?;
    equals_dockers(n2, "pair.1", "--gpus \"device=0,1\"")?;
    ensure!(n2.sh("cat /run/hook-calls")?.ok()?.stdout.trim() == "prestart");

    n2.kill_runner()?;
    n2.start_runner()?;
    create(n1, "single", "--gpus 1 --replicas 3 --detach")?.ok()?;
    sees(n1, "single.1", VISIBLE, "2")?;
    shows(
        n1,
        "status",
        "2 of 3 tasks have no node: lack of a GPU excluded 1, lack of free GPUs",
    )?;
    n1.netctl("service update pair --gpus 0")?.ok()?;
    let mut given = Vec::new();
    for task in ["pair.1", "single.1", "single.2", "single.3"] {
        sees(n1, task, "echo runs", "runs")?;
        given.push(in_task(n1, task, VISIBLE)?);
    }
    given.sort();
    ensure!(given == ["", "0", "1", "2"], "{given:?}");
    Ok(())
}

/// All GPUs are reserved by now.
pub(super) fn shared(n1: &Host, n2: &Host) -> Result<()> {
    for (name, request, visible) in [
        ("all", "all", "all"),
        (
            "chosen",
            r#""device=2,GPU-11",driver=nvidia,"capabilities=compute,utility","options=a=b,c=d""#,
            "2,GPU-11",
        ),
    ] {
        let (task, flags) = (format!("{name}.1"), format!("--gpus {request}"));
        create(n1, name, &flags)?.ok()?;
        sees(n1, &task, VISIBLE, visible)?;
        equals_dockers(n2, &task, &flags)?;
    }
    create(n1, "short", "--gpus device=GPU-2,1")?.ok()?;
    sees(n1, "short.1", VISIBLE, "GPU-22,1")?;
    create(n1, "other", "--gpus all,driver=other --detach")?.ok()?;
    shows(n1, "service ps other", "Docker has no driver")
}

pub(super) fn install_amd(host: &Host) -> Result<()> {
    host.script(AMD_CDI_FILE, &[]).map(drop)
}

pub(super) fn of_amd(n1: &Host) -> Result<()> {
    for (name, request, cards) in [
        ("first", "1", "CARD0"),
        ("second", "1", "CARD1"),
        ("all", "all", "CARD0 CARD1"),
        ("chosen", "device=1", "CARD1"),
    ] {
        create(n1, name, &format!("--gpus {request}"))?.ok()?;
        sees(
            n1,
            &format!("{name}.1"),
            "xargs -0n1 </proc/1/environ | grep -o CARD.",
            cards,
        )?;
    }
    refused(create(n1, "three", "--gpus 3")?, "3 GPUs")
}
