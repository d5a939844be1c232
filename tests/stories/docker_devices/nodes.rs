//! Device nodes and CDI names.

use anyhow::{Result, ensure};
use lab::Host;

use super::{LIMIT, create, equals_dockers, refused, sees, shows};

/// The kernel frees a detached loop device when its last user ends, so a killed story leaves none.
const LOOP_DEVICE: &str = r#"
echo on-the-disk > /run/disk
truncate -s 1M /run/disk
mount --rbind /run/machine-dev /dev
device=$(losetup --find --show /run/disk)
exec 3<$device
losetup --detach $device
mkdir -p /run/dev/disk/by-id
cp -a $device /run/dev/sdx
ln -s ../../sdx /run/dev/disk/by-id/stick
echo plugged
exec sleep 900"#;

const CDI_FILES: &str = r#"
mkdir -p /etc/cdi
echo 'cdiVersion: 0.5.0
kind: example.org/fuse
devices:
  - name: "0"
    containerEdits: {deviceNodes: [{path: /dev/by-cdi, hostPath: /dev/fuse}]}' > /etc/cdi/fuse.yaml
printf '{\n\t"cdiVersion":"0.5.0","kind":"example.org/seat","devices":[{"name":"a","containerEdits":{"env":["SEAT=a"]}}]}' \
    > /etc/cdi/seat.json"#;

pub(super) fn refusals(n1: &Host) -> Result<()> {
    for (flags, why) in [
        ("--device /dev/sdx", "no node has the device /dev/sdx"),
        ("--device /dev/sdx --dry-run", "no node has the device /dev/sdx"),
        (
            "--device /dev/fuse --constraint node.hostname==n1",
            "no node within the constraints has",
        ),
        ("--device example.org/fuse=0", "/etc/cdi"),
        ("--device fuse", "neither /dev/NAME"),
        ("--gpus 4", "no node has 4 GPUs"),
        ("--gpus device=GPU-f", "no node has the GPU GPU-f"),
        ("--runtime netd", "no node has the runtime netd"),
        ("--pid container:db", "cannot join"),
        ("--ipc host --sysctl kernel.msgmax=9", "would change the host"),
    ] {
        refused(create(n1, "wrong", flags)?, why)?;
    }
    refused(
        n1.netctl("service create wrong --device /dev/fuse -- sleep 9")?,
        "--device needs an image",
    )?;
    refused(n1.netctl("service inspect wrong")?, "no service wrong")
}

pub(super) fn plugged_in_later(n1: &Host, n2: &Host) -> Result<()> {
    let mut disk = n2.spawn("loop", &["unshare", "--mount", "sh", "-ec", LOOP_DEVICE])?;
    disk.line("plugged", LIMIT)?;
    shows(n1, "node inspect n2", "stick")?;
    let flags = "--device /dev/disk/by-id/stick:/dev/xvda:r --device /dev/fuse";
    create(n1, "disk", flags)?.ok()?;
    let script = "echo $NETD_NODE; head -n1 /dev/xvda; (: >/dev/xvda) || echo read-only; : <>/dev/fuse && echo fuse";
    sees(n1, "disk.1", script, "n2 on-the-disk read-only fuse")?;
    equals_dockers(n2, "disk.1", flags)?;
    refused(
        n1.netctl("service update disk --device-add /dev/sdy")?,
        "no node has the device /dev/sdy",
    )?;

    let numbers = n2.script("stat -c '0x%t 0x%T' /dev/sdx; rm /dev/sdx", &[])?.stdout;
    shows(n1, "status", "lack of the device /dev/disk/by-id/stick")?;
    let plug = "mkdir -p /dev/disk/by-id; mknod /dev/disk/by-id/stick b $1; cp -a /run/machine-dev/fuse /dev";
    n1.script(plug, &[&numbers])?;
    sees(n1, "disk.1", script, "n1 on-the-disk read-only fuse")?;
    n1.netctl("service rm disk")?.ok().map(drop)
}

pub(super) fn cdi(n1: &Host, n2: &Host) -> Result<()> {
    n2.script(CDI_FILES, &[])?;
    shows(n1, "node inspect n2", "example.org/seat=a")?;
    let flags = "--device example.org/fuse=0 --device example.org/seat=a";
    create(n1, "cdi", flags)?.ok()?;
    sees(
        n1,
        "cdi.1",
        ": <>/dev/by-cdi && stat -c %t:%T /dev/by-cdi; grep -ao SEAT=. /proc/1/environ",
        "a:e5 SEAT=a",
    )?;
    equals_dockers(n2, "cdi.1", flags)
}

/// Neither node can run both the old and the new tasks.
pub(super) fn on_another_node(n1: &Host) -> Result<()> {
    n1.sh("cp -a /dev/zero /dev/only-n1")?.ok()?;
    shows(n1, "node inspect n1", "only-n1")?;
    create(n1, "mover", "--device /dev/only-n1 --replicas 3")?.ok()?;
    n1.netctl("service update mover --device-rm /dev/only-n1 --device-add /dev/fuse")?
        .ok()?;
    let history = n1.netctl("service ps mover")?.ok()?.stdout;
    ensure!(!history.contains("rejected"), "{history}");
    sees(
        n1,
        "mover.3",
        "echo $NETD_NODE; ls /dev | grep -e fuse -e only",
        "n2 fuse",
    )?;
    n1.sh("mv /dev/only-n1 /dev/renamed")?.ok()?;
    shows(n1, "node inspect n1", "renamed")?;
    refused(
        n1.netctl("service rollback mover")?,
        "no node has the device /dev/only-n1",
    )?;
    n1.netctl("service rm mover")?.ok().map(drop)
}
