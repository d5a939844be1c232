//! `cargo xtask bench scale`: real managers and workers among the simulated nodes of `tests/crowd`.
//!
//! Each simulated node joins with its own key, keeps a stream to the leader, and signs the rows of the tasks that the
//! leader places on it. All tasks share one IPv4 network without encryption. Every twentieth service publishes a port.
//!
//! - A change drains an endpoint, or makes it ready again. The worker gets each row six times, as from real peers.
//! - The time of a change includes one hop of gossip. A real cluster of this size needs several.
//! - The benchmark reads the backends from the worker's kernel, and compares them with the rows.
//! - Lasting streams open after the services exist. Simulated nodes share one copy of the intent and acknowledge no
//!   drains, so a real cluster gives its leader more work.
//! - On a kernel without IPVS, that worker runs in User-Mode Linux on the same switch, and its metrics begin with
//!   `uml_`. System calls are slow there, and CPU times include waiting for the machine. Its Linux 6.1 only estimates
//!   the memory of BPF maps: it counts empty tries as full, and the table of names twice.
//! - With a million endpoints, the map `lut` has no room for full Maglev rows, so netd shortens them and warns.
//!
//! To count the instructions of a change on IPVS, give the emulated guest a small cluster:
//!
//! ```text
//! cargo xtask bench scale --lane kernel61 --quick --datapaths ipvs \
//!     --managers 1 --simulated 100 --endpoints 2000 --services 40
//! ```

mod backends;
mod cluster;
mod crowd;
mod worker;

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lab::{Host, Lab, Options};
use xtask::bench::Args;
use xtask::test_kernels::ipvs::{Wire, run_wired};

use crate::figure::Figure;
use crate::instructions::clock::PER_SECOND;
use crate::{Effort, guest};

/// Hands the join token to the guest.
const TOKEN: &str = "NETD_BENCH_TOKEN";

pub(super) fn run(programs: &Path, effort: Effort, args: &Args) -> anyhow::Result<Vec<Figure>> {
    let size = &args.scale;
    ensure!(
        size.endpoints <= size.simulated * 1000,
        "a simulated node takes 1,000 endpoints at most; raise --simulated, or lower --endpoints"
    );
    let programs = std::env::var_os("NETD_BIN_DIR").map_or(programs.to_owned(), PathBuf::from);
    let lab = Lab::new(
        "bench-scale",
        Options::new(size.managers + 2, 1, &programs).without_ipv6(),
    )?;
    let figures = measure(&lab, &programs, effort, args);
    figures.inspect_err(|_| eprintln!("{}", lab.tail(15)))
}

fn measure(lab: &Lab, programs: &Path, effort: Effort, args: &Args) -> anyhow::Result<Vec<Figure>> {
    let (managers, [ebpf, ipvs]) = lab.nodes().split_last_chunk().context("the lab has no workers")?;
    if args.extra.inside && args.extra.lane.is_none() {
        take_guests_card(ipvs)?;
        return worker::measure(lab, ipvs, "ipvs", &std::env::var(TOKEN)?, effort);
    }
    let mut figures = cluster::form(lab, managers, &args.scale)?;
    let token = lab.host("n1")?.join_token()?;
    let is_wanted = |name: &str| args.scale.datapaths.iter().any(|wanted| wanted == name);
    if is_wanted("ebpf") {
        figures.extend(worker::measure(lab, ebpf, "ebpf", &token, effort)?);
    }
    if is_wanted("ipvs") {
        figures.extend(match kernel::ipvs::Ipvs::open() {
            Ok(_) => worker::measure(lab, ipvs, "ipvs", &token, effort)?,
            Err(_) => measure_in_guest(ipvs, programs, &token)?,
        });
    }
    if args.extra.lane.is_some() {
        figures = figures.iter().filter_map(instructions_of_change).collect();
    }
    Ok(figures)
}

/// In the counting guest, CPU time is a number of instructions, and other times mean nothing.
fn instructions_of_change(figure: &Figure) -> Option<Figure> {
    let datapath = figure.metric.strip_suffix("_churn_change_cpu_ms")?;
    let each = figure.value / 1000.0 * PER_SECOND;
    Some(Figure::own(
        "scale",
        format!("{datapath}_churn"),
        "instructions/change",
        &[each],
    ))
}

/// User-Mode Linux takes the place of `host` on the lab's switch.
fn measure_in_guest(host: &Host, programs: &Path, token: &str) -> anyhow::Result<Vec<Figure>> {
    eprintln!("this kernel has no IPVS, so that worker runs in User-Mode Linux");
    let mac = host
        .script("ip address flush eth0; cat /sys/class/net/eth0/address", &[])?
        .stdout;
    let wire = Wire {
        pid: host.init_pid(),
        mac: mac.trim().to_owned(),
    };
    let (token, programs) = (
        format!("{TOKEN}={token}"),
        format!("NETD_BIN_DIR={}", programs.display()),
    );
    let figures = guest::rerun(&xtask::build::this()?, |bench, flags, limit, each| {
        run_wired(
            &wire,
            &[&["env", &token, &programs, &bench.to_string_lossy()], flags].concat(),
            limit,
            each,
        )
    })?;
    Ok(figures
        .into_iter()
        .map(|figure| Figure {
            metric: format!("uml_{}", figure.metric).into(),
            ..figure
        })
        .collect())
}

/// The guest's lab has the same addresses as the one outside. This moves one host from the former to the latter.
fn take_guests_card(host: &Host) -> anyhow::Result<()> {
    let moved = std::process::Command::new("ip")
        .args(["link", "set", "vec0", "netns", &host.init_pid().to_string()])
        .status()?;
    ensure!(moved.success(), "the guest has no card vec0");
    let script =
        "ip link del eth0; ip link set vec0 name eth0 up; ip address add $1/24 dev eth0; ip route add default via $2";
    host.script(script, &[&host.v4().to_string(), &lab::SWITCH_V4.to_string()])
        .map(drop)
}
