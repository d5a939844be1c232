//! Moves between two workers.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab};
use tests::containers::in_task;
use tests::managers::SETTLED;

use super::scene::{create, folder, refuses, runs_on, says};

const FILL: &str = r#"
cd $1
mkdir -p 'a folder/empty'; head -c 6M /dev/urandom >big; ln big 'a folder/hard'; ln -s /etc/passwd out; mkfifo fifo
echo x >"$(printf 'line\nend\377')"; echo y >./--help; touch -d 2099-01-01 ./--help; truncate -s 9G hole; echo end >>hole
chown -h 1234:5678 . big out; chmod 4750 big; chmod 700 .
python3 -c '
import os, socket, struct
socket.socket(socket.AF_UNIX).bind("socket")
os.setxattr("big", "user.note", b"\0\xff")
os.setxattr("big", "security.capability", struct.pack("<5I", 0x2000001, 1 << 10, 0, 0, 0))
entries = [(1, 7, -1), (2, 5, 4321), (4, 5, -1), (16, 5, -1), (32, 0, -1)]
acl = b"\2\0\0\0" + b"".join(struct.pack("<HHi", *e) for e in entries)
os.setxattr("a folder", "system.posix_acl_default", acl)
os.setxattr("--help", "system.posix_acl_access", acl)'
"#;
const DESCRIBE: &str = r#"
cd $1
find . ! -type s -printf '%p %y %m %U:%G %n %l %T@\n' | sort | cat -v; md5sum big; du -m hole; tail -c 4 hole
python3 -c '
import os
for path in ["big", "--help", "a folder", "a folder/empty"]:
    print(sorted((name, os.getxattr(path, name)) for name in os.listxattr(path) if "SGI_ACL" not in name))'
"#;

/// XFS lists each access control list twice. The folder also gets a default list, which new files would inherit.
const MOUNT_XFS: &str = r#"
[ -e /dev/loop-control ] || $(cat /proc/sys/kernel/modprobe) loop
truncate -s 400M $1/../xfs.img; mkfs.xfs -q $1/../xfs.img; mount -o loop $1/../xfs.img $1
python3 -c '
import os, struct, sys
entries = [(1, 7, -1), (2, 7, 999), (4, 5, -1), (16, 7, -1), (32, 0, -1)]
os.setxattr(sys.argv[1], "system.posix_acl_default", b"\2\0\0\0" + b"".join(struct.pack("<HHi", *e) for e in entries))' $1
"#;

fn describe(host: &Host) -> Result<String> {
    Ok(host.script(DESCRIBE, &[&folder(host, "db")])?.stdout)
}

/// Runs `db` on n2, and returns the description of its files.
fn prepare(lab: &Lab) -> Result<String> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    tests::create_app_network(n1)?;
    n1.netctl("node pause n3")?.ok()?;
    create(n1, "db", "--constraint node.role==worker")?;
    runs_on(n1, "db", "n2")?;
    n1.netctl("node activate n3")?.ok()?;
    n2.script(FILL, &[&folder(n2, "db")])?;
    describe(n2)
}

fn has_files(host: &Host, expected: &str) -> Result<()> {
    let found = describe(host)?;
    ensure!(found == expected, "{} has\n{found}\nand not\n{expected}", host.name());
    Ok(())
}

pub(super) fn whole(lab: &Lab) -> Result<()> {
    let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
    let files = prepare(lab)?;
    let pid = || anyhow::Ok(tests::tasks_of(n1, "db")?[0].pid);
    let before = pid()?;
    refuses(n1, "volume move db n1", "could not run on n1")?;
    refuses(n1, "volume move none n3", "no node has")?;
    n3.script("mkdir -p $1; mount -t tmpfs -o size=2M small $1", &[&folder(n3, "")])?;
    refuses(n1, "volume move db n3", "has room for 2 MiB")?;
    n3.script("umount $1; mkdir $1/db; echo other >$1/db/rows", &[&folder(n3, "")])?;
    refuses(n1, "volume move db n3", "n3 has other data")?;
    ensure!(pid()? == before, "a refused move has stopped the task");

    n1.netctl("volume rm db --node n3")?.ok()?;
    n3.script(MOUNT_XFS, &[&folder(n3, "")]).context("mounting XFS")?;
    n1.netctl("volume move db n3")?.ok()?;
    runs_on(n1, "db", "n3")?;
    has_files(n3, &files)?;
    has_files(n2, &files)?;
    says(n1, "volume move db n3", "on n3 already")?;
    says(n1, "volume ls --filter state=outdated", "db n2")?;

    in_task(n1, "db.1", "echo later >/mnt/rows")?;
    refuses(n1, "node drain n3 --move-volumes", "the source of an earlier move")?;
    source_stays_while_moved_files_are_gone(n1, n3)?;
    has_files(n2, &files)?;
    n1.netctl("volume rm db")?.ok()?;
    n1.netctl("node drain n3 --move-volumes")?.ok()?;
    runs_on(n1, "db", "n2")?;
    ensure!(in_task(n1, "db.1", "cat /mnt/rows")? == "later");
    n1.netctl("status")?.ok().map(drop)
}

/// An empty directory takes the place of the current copy, as if its disk were not mounted.
fn source_stays_while_moved_files_are_gone(n1: &Host, n3: &Host) -> Result<()> {
    n3.script("mv $1 $1.aside; mkdir $1", &[&folder(n3, "db")])?;
    refuses(
        n1,
        "volume rm db",
        "n2 may have the last copy of db: the files of db in db on n3 are gone",
    )?;

    n3.script("mv -T $1.aside $1", &[&folder(n3, "db")]).map(drop)
}

pub(super) fn interrupted(lab: &Lab) -> Result<()> {
    let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
    let files = prepare(lab)?;
    n2.sh("tc qdisc add dev eth0 root tbf rate 12mbit burst 128k latency 50ms")?
        .ok()?;
    let begin = || {
        let mut command = n1.spawn("move", &["netctl", "volume", "move", "db", "n3"])?;
        command.line("copying db, ", SETTLED)?;
        anyhow::Ok(command)
    };
    let fails_after = |fault: &dyn Fn() -> Result<()>, words: &str| {
        let mut command = begin()?;
        fault()?;
        let output = command.wait(SETTLED * 3)?;
        ensure!(!output.success() && output.all().contains(words), "{output:?}");
        ensure!(
            !n3.sh(&format!("test -e {}", folder(n3, "db")))?.success(),
            "n3 has a part of the volume"
        );
        runs_on(n1, "db", "n2")?;
        has_files(n2, &files)
    };
    let disk = folder(n3, "");
    n3.script("mkdir -p $1; mount -t tmpfs -o size=16M small $1", &[&disk])?;
    fails_after(
        &|| n3.script("cat /dev/zero >$1/.filler || true", &[&disk]).map(drop),
        "tar: ",
    )
    .context("a full disk")?;
    n3.script("umount $1", &[&disk])?;
    says(n1, "status", "the volume db has not moved")?;
    fails_after(
        &|| n2.kill_netd().and_then(|()| n2.start_netd()).map(drop),
        "stays on n2",
    )
    .context("a lost source")?;
    n1.sees_ready(3, SETTLED)?;
    for node in [n2, n3] {
        fails_after(&|| node.kill_runner().and_then(|()| node.start_runner()), "stays on n2")
            .context("a killed netd-run")?;
    }
    fails_after(
        &|| n1.netctl("volume move db --cancel")?.ok().map(drop),
        "was cancelled",
    )?;
    fails_after(&|| n3.power_cut(), "stays on n2").context("a lost target")?;
    n3.power_on()?;
    n1.sees_ready(3, SETTLED)?;

    begin()?.kill();
    n1.kill_netd()?;
    n2.sh("tc qdisc del dev eth0 root")?.ok()?;
    n1.start_netd()?;
    runs_on(n1, "db", "n3").context("the restarted leader must finish the move")?;
    has_files(n3, &files)
}
