//! Debian's Knot DNS with one UDP worker. It is unpacked, since its installation would start a service.

use std::fs;
use std::time::Duration;

use lab::{Host, Process};
use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

pub(super) const NETNS: &str = "knot";

/// Patterns, because the libraries' names carry their versions.
const PACKAGES: [&str; 7] = [
    "knot",
    "^libknot[0-9]+$",
    "^libdnssec[0-9]+$",
    "^libzscanner[0-9]+$",
    "^liburcu[0-9t]+$",
    "liblmdb0",
    "libxdp1",
];

pub(super) fn unpack(host: &Host) -> anyhow::Result<()> {
    crate::unpack::unpack(&PACKAGES, &host.folder().join("knot"))?;
    host.make_netns(NETNS)?;
    host.sh_in(Some(NETNS), "ip link set lo up")?.ok().map(drop)
}

/// Serves one address for each name, on netd's address in [`NETNS`].
pub(super) fn start(host: &Host, names: &[String]) -> anyhow::Result<Process> {
    let root = host.folder().join("knot").display().to_string();
    let mut zone = ". 1 SOA localhost. nobody.invalid. 1 3600 1200 604800 1\n. 1 NS ns.invalid.\n".to_owned();
    zone.extend(names.iter().map(|name| format!("{name}. 1 A 10.77.0.2\n")));
    fs::write(format!("{root}/zone"), zone)?;
    let config = format!(
        "server:\n  listen: 127.0.0.11@53\n  rundir: {root}\n  udp-workers: 1\n  tcp-workers: 1\n\
         log:\n  - target: stdout\n    any: info\n\
         database:\n  storage: {root}\n\
         zone:\n  - domain: .\n    file: {root}/zone\n"
    );
    fs::write(format!("{root}/knot.conf"), config)?;
    // The previous one was killed.
    let _ = fs::remove_file(format!("{root}/knot.pid"));
    let libraries = format!("{root}/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let line = format!(
        "nsenter --net=/run/netns/{NETNS} env LD_LIBRARY_PATH={libraries} {root}/usr/sbin/knotd -c {root}/knot.conf"
    );
    let mut knot = host.spawn(&format!("knot-{}", names.len()), &Vec::from_iter(line.split(' ')))?;
    knot.line("server started", Duration::from_secs(30))?;
    // Knot chooses the CPUs of its workers itself.
    let cpus = sched_getaffinity(Pid::from_raw(0))?;
    for thread in fs::read_dir(format!("/proc/{}/task", knot.pid()?))? {
        sched_setaffinity(Pid::from_raw(thread?.file_name().to_string_lossy().parse()?), &cpus)?;
    }
    Ok(knot)
}
