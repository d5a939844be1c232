//! `netctl volume move` between two workers, beside tar through a plain TCP connection. Both end with the files on disk.
//!
//! It moves one file of 1 GiB, and 100,000 files of 2 KiB, on unlimited links and at 1 Gbit/s. Unlike netd, the
//! contender encrypts and verifies nothing.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use lab::{Host, Lab, Options, eventually};

use crate::Effort;
use crate::figure::Figure;

const LIMIT: Duration = Duration::from_secs(600);
/// Each with the script that fills it.
const VOLUMES: [(&str, &str); 2] = [
    ("large", "head -c 1G /dev/urandom >file"),
    (
        "small",
        "for d in $(seq 100); do mkdir $d; head -c 2000K /dev/urandom | split -a 3 -b 2K - $d/; done",
    ),
];
/// The options that keep what netd keeps.
const TAR: &str = "/bin/tar --numeric-owner --xattrs --xattrs-include=* --record-size=256K";

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let lab = Lab::new("volumes", Options::new(3, 0, programs))?;
    lab.form_cluster()?;
    let source = lab.host("n2")?;
    for (name, fill) in VOLUMES {
        source.script(&format!("mkdir -p $1; cd $1; {fill}; sync"), &[&folder(source, name)])?;
    }
    let (mut figures, mut growth) = (Vec::new(), Vec::new());
    for link in ["unlimited", "1gbit"] {
        for node in lab.nodes().iter().filter(|_| link != "unlimited") {
            node.sh(&format!(
                "tc qdisc add dev eth0 root tbf rate {link} burst 1m latency 20ms"
            ))?
            .ok()?;
        }
        for (name, _) in VOLUMES {
            let mut rounds = Vec::new();
            for round in 1..=effort.rounds {
                let ((own, bytes), other) = (by_netd(&lab, name)?, by_pipe(&lab, name)?);
                eprintln!("{name}, {link}, round {round}: netd {own:.2} s, tar {other:.2} s");
                rounds.push((own, other));
                growth.push(crate::mib(bytes));
            }
            figures.extend(Figure::of_costs(
                "volumes",
                format!("{name}_{link}"),
                "tar",
                "s",
                &rounds,
            ));
        }
    }
    figures.push(Figure::own("volumes", "memory_of_a_move", "MiB", &growth));
    Ok(figures)
}

fn folder(host: &Host, name: &str) -> String {
    format!("{}/volumes/{name}", host.folder().display())
}

/// The resident bytes of the `daemons`, each a netd with its netd-run, and of the latter's children.
fn memory(daemons: &[(u32, u32)]) -> anyhow::Result<u64> {
    let mut pids = Vec::new();
    for &(netd, runner) in daemons {
        let children = fs::read_to_string(format!("/proc/{runner}/task/{runner}/children"))?;
        pids.extend(
            children
                .split_whitespace()
                .flat_map(str::parse::<u32>)
                .chain([runner, netd]),
        );
    }
    Ok(pids.into_iter().flat_map(lab::resident).sum())
}

/// Returns the seconds of the whole command, and the most memory that it added.
fn by_netd(lab: &Lab, name: &str) -> anyhow::Result<(f64, u64)> {
    // The search for these would take a tenth of the CPU if each sample repeated it.
    let daemons = lab
        .nodes()
        .iter()
        .map(|node| Ok((node.netd_pid()?, node.runner_pid()?)));
    let daemons = daemons.collect::<anyhow::Result<Vec<_>>>()?;
    let (manager, before, began) = (lab.host("n1")?, memory(&daemons)?, Instant::now());
    let (mut command, mut most) = (
        manager.spawn("move", &["netctl", "volume", "move", name, "n3", "--from", "n2"])?,
        before,
    );
    while command.ended().is_none() {
        most = most.max(memory(&daemons)?);
        std::thread::sleep(Duration::from_millis(50));
    }
    let seconds = began.elapsed().as_secs_f64();
    command.wait(LIMIT)?.ok()?;
    manager.script("netctl volume use $1 n2; netctl volume rm $1 --node n3; sync", &[name])?;
    Ok((seconds, most - before))
}

/// Both tars have the socket itself, with no program between them.
fn by_pipe(lab: &Lab, name: &str) -> anyhow::Result<f64> {
    let (source, target) = (lab.host("n2")?, lab.host("n3")?);
    let copy = folder(target, "piped");
    let receive = format!("mkdir {copy}; busybox nc -l -p 7000 -e {TAR} -C {copy} -xp; sync -f {copy}");
    let mut receiver = target.spawn("receive", &["sh", "-ec", &receive])?;
    eventually("the listener", LIMIT, || {
        Ok(target.sh("ss -ltn")?.stdout.contains(":7000"))
    })?;
    let began = Instant::now();
    let send = format!(
        "busybox nc {} 7000 -e {TAR} -C {} -cS --format=posix .",
        target.v4(),
        folder(source, name)
    );
    source.spawn("send", &["sh", "-ec", &send])?.wait(LIMIT)?.ok()?;
    receiver.wait(LIMIT)?.ok()?;
    let seconds = began.elapsed().as_secs_f64();
    target.script("rm -r $1; sync", &[&copy])?;
    Ok(seconds)
}
