//! `cargo xtask bench mesh --lane kernel61`: the instructions that a published port of another node costs.
//!
//! The count covers the whole guest: client, switch, both nodes with their daemons, and server. It does not drift, so
//! the contenders take no turns. Each has the guest to itself, and pays for nobody else's daemons or hooks.
//!
//! The metrics of netd on IPVS have no prefix. The others begin with `ebpf_`, `swarm_` or `direct_`.
//!
//! # Method
//!
//! - QEMU runs Debian's Linux 6.1 on one CPU with `-icount shift=0`, so each instruction takes a nanosecond of the
//!   guest's clock. The kernel does not zero new memory, and copies without string instructions.
//! - netd and netd-run keep running. At rest they take under 1 % of the instructions of a load.
//! - Idle time would count too. So a first round of each load must keep the CPU busy, or the benchmark fails.
//! - A figure is the median of five more rounds. A round has 40 million instructions, or a whole download of 64 MiB (24
//!   MiB if encrypted). Two runs agree within 2 %.
//! - TCP's receive buffer is fixed at 512 KiB, and its bursts at full size. The eBPF maps keep their first size.
//! - `direct` has no conntrack and no rules. `swarm` uses iptables-legacy. Encrypted, both use a WireGuard made by
//!   hand.
//! - The node that the client connects to runs no task of the network. If it ran one, replies on IPVS would pass one
//!   more chain and the flow program there, for an estimated 2 % of a request.
//!
//! # Where the instructions go
//!
//! `--profile` counts them by kernel function. On IPVS, a request passes nine chains of `nf_tables`, most of which
//! check senders and sources. The replica of Swarm's rules checks neither, but spends three times as much in conntrack
//! and NAT.
//!
//! Encrypted, eBPF loses its shortcut to the wire. It then costs more than `direct` because of the balancing, and
//! because each packet meets the rule that exempts WireGuard from conntrack, on its way out and on its way in.

pub(super) mod clock;
mod profile;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Lab, Options, traffic::Transfer};
use xtask::bench::{Args, Contender, Extra, Name, Tunnel};
use xtask::{packages, test_kernels, ui};

use super::figure::{Figure, median};
use super::mesh::{self, Side};
use super::{Effort, direct, guest, ipvs};

/// The loads of `lab-tool`, and their units here.
const LOADS: [(&str, &str); 3] = [
    ("short", "instructions/connection"),
    ("requests", "instructions/request"),
    ("bulk", "instructions/KiB"),
];

/// Seconds of a round of connections or requests: 40 million instructions.
const ROUND: f64 = 0.04;
/// Includes one of netd's comparisons of all kernel objects.
const REST: Duration = Duration::from_secs(10);

/// One contender's instructions.
struct Counts {
    contender: Contender,
    /// For each of [`LOADS`], the cost of an operation in each round.
    loads: Vec<Vec<f64>>,
    /// A second without traffic, if it has daemons.
    at_rest: Option<f64>,
}

pub(super) fn run(bench: &Path, args: &Args) -> anyhow::Result<Vec<Figure>> {
    packages::ensure(packages::INSTRUCTIONS)?;
    if args.name == Name::Raft {
        packages::ensure(packages::ETCD)?;
    }
    if !args.extra.profile.is_empty() || args.name == Name::Raft {
        packages::ensure(packages::PROFILE)?;
    }
    guest::rerun(bench, test_kernels::run_counting_instructions)
}

/// The guest's part.
pub(super) fn inside(
    programs: &Path,
    effort: Effort,
    extra: &Extra,
    contenders: &[Contender],
) -> anyhow::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for &tunnel in &extra.tunnels {
        let mut all = Vec::new();
        for &contender in contenders {
            all.push(ui::during(&format!("{}{}", prefix(tunnel), name(contender)), || {
                let side = set_up(programs, contender, tunnel)?;
                let plain = count(&side, contender, tunnel, effort, &extra.profile)
                    .inspect_err(|_| eprintln!("{}", side.lab.tail(20)))?;
                for &rules in extra.rules.iter().filter(|_| is_netd(contender)) {
                    figures.extend(with_policy(&side, &plain, tunnel, effort, rules)?);
                }
                Ok(plain)
            })?);
        }
        figures.extend(all.iter().flat_map(|own| compare(own, &all, tunnel)));
    }
    Ok(figures)
}

fn name(contender: Contender) -> &'static str {
    match contender {
        Contender::Ipvs => "ipvs",
        Contender::Ebpf => "ebpf",
        Contender::Swarm => "swarm",
        Contender::Direct => "direct",
    }
}

fn is_netd(contender: Contender) -> bool {
    matches!(contender, Contender::Ipvs | Contender::Ebpf)
}

fn prefix(tunnel: Tunnel) -> &'static str {
    match tunnel {
        Tunnel::Plain => "",
        Tunnel::Encrypted => "encrypted_",
    }
}

fn set_up(programs: &Path, contender: Contender, tunnel: Tunnel) -> anyhow::Result<Side> {
    match contender {
        Contender::Ipvs | Contender::Ebpf => netd(programs, contender, tunnel),
        Contender::Swarm => ipvs::swarm::side(programs, tunnel),
        Contender::Direct => direct::lab("bench-direct", programs, tunnel).map(|(lab, target)| Side { lab, target }),
    }
}

fn netd(programs: &Path, data_path: Contender, tunnel: Tunnel) -> anyhow::Result<Side> {
    let lab = Lab::new("bench-netd", Options::new(2, 1, programs))?;
    for node in lab.nodes() {
        node.use_data_path(name(data_path))?;
        // The first size of the eBPF maps, so that they do not grow during a round.
        node.configure("[datapath]\nflows = 32768\n")?;
    }
    lab.form_cluster()?;
    if tunnel == Tunnel::Encrypted {
        tests::encryption::set_encryption(lab.host("n1")?, "on").inspect_err(|_| eprintln!("{}", lab.tail(20)))?;
    }
    let side = mesh::publish(lab)?;
    if data_path == Contender::Ipvs {
        ipvs::balanced(side.lab.host("n1")?)?;
    }
    if tunnel == Tunnel::Encrypted {
        ensure_encrypted(&side)?;
    }
    Ok(side)
}

/// Fails unless a download reaches n1 through netd's WireGuard.
fn ensure_encrypted(side: &Side) -> anyhow::Result<()> {
    const BYTES: u32 = 100_000;
    download(side, BYTES)?;
    let peer = side
        .lab
        .host("n1")?
        .sh_in(Some("/run/netd/tunnel"), "wg show nw0 transfer")?
        .ok()?
        .stdout;
    let received: u32 = peer.split_whitespace().nth(1).context("nw0 has no peer")?.parse()?;
    ensure!(received > BYTES, "WireGuard carried only {received} of {BYTES} bytes");
    Ok(())
}

fn count(
    side: &Side,
    contender: Contender,
    tunnel: Tunnel,
    effort: Effort,
    profiled: &[String],
) -> anyhow::Result<Counts> {
    fix_tcp_sizes(side)?;
    let at_rest = is_netd(contender).then(|| clock::rate_during(REST)).transpose()?;
    let mut loads = Vec::new();
    for (load, unit) in LOADS {
        // This round is also the warm-up.
        clock::ensure_busy(|| Ok(round(side, tunnel, load)?.0)).context(load)?;
        let cost = |_| round(side, tunnel, load).map(|(seconds, operations)| seconds * clock::PER_SECOND / operations);
        let rounds: Vec<f64> = (0..effort.rounds).map(cost).collect::<anyhow::Result<_>>()?;
        eprintln!("    {rounds:.0?} {unit}");
        loads.push(rounds);
    }
    for ((load, unit), rounds) in LOADS.into_iter().zip(&loads) {
        if profiled.iter().any(|wanted| wanted == load) {
            eprintln!("    {unit} by function:");
            profile::print(side, load, median(rounds).unwrap_or_default())?;
        }
    }
    Ok(Counts {
        contender,
        loads,
        at_rest,
    })
}

/// The costs with `enforce` in both directions and so many rules for the server, against those without policy.
fn with_policy(side: &Side, plain: &Counts, tunnel: Tunnel, effort: Effort, rules: u16) -> anyhow::Result<Vec<Figure>> {
    let n1 = side.lab.host("n1")?;
    let ports = Vec::from_iter((1..=rules).map(|port| port.to_string())).join(",");
    n1.netctl(&format!("policy allow -d web web:{ports}"))?.ok()?;
    n1.netctl("network update bench --policy-in enforce --policy-out enforce")?
        .ok()?;
    let guarded = count(side, plain.contender, tunnel, effort, &[])?;
    let view: model::api::PolicyView =
        serde_json::from_str(&tests::managers::http(&n1.socket(), "GET", "/v1/policy", None, "")?.1)?;
    ensure!(
        view.rules.len() == usize::from(rules) && view.edges.iter().any(|edge| edge.passed_in > 0),
        "policy has judged nothing, or --rules does not ascend"
    );
    let mut figures = Vec::new();
    for (at, (load, unit)) in LOADS.into_iter().enumerate() {
        let rounds = Vec::from_iter(guarded.loads[at].iter().copied().zip(plain.loads[at].iter().copied()));
        figures.extend(Figure::of_costs(
            "mesh",
            format!("{}_{}{load}_{rules}_rules", name(plain.contender), prefix(tunnel)),
            "no policy",
            unit,
            &rounds,
        ));
    }
    Ok(figures)
}

/// TCP sizes its window and its bursts by round-trip times, which here follow the scheduler. A stream's cost would
/// vary by half.
fn fix_tcp_sizes(side: &Side) -> anyhow::Result<()> {
    let window = "echo 4096 524288 524288 >/proc/sys/net/ipv4/tcp_rmem";
    let bursts = "ip -all netns exec sh -c 'echo 64 >/proc/sys/net/ipv4/tcp_min_tso_segs'";
    side.lab.client()?.script(window, &[])?;
    side.lab.host("n2")?.script(bursts, &[]).map(drop)
}

/// Returns the seconds and the operations of one round.
fn round(side: &Side, tunnel: Tunnel, load: &'static str) -> anyhow::Result<(f64, f64)> {
    if load != "bulk" {
        return Ok((ROUND, ROUND * side.way(load)?.measure(load, ROUND)?));
    }
    // A stream must run to its end: cut off, it has paid for megabytes that are still in queues.
    let kib = match tunnel {
        Tunnel::Plain => 64 << 10,
        // Long enough for the daemons' periodic work to weigh the same in each round.
        Tunnel::Encrypted => 24 << 10,
    };
    let before = packets_of_server(side)?;
    set_preemption(tunnel == Tunnel::Plain)?;
    let took = download(side, kib << 10)?;
    set_preemption(true)?;
    let after = packets_of_server(side)?;
    eprintln!(
        "    the server's node sent {} packets, and received {}",
        after.0 - before.0,
        after.1 - before.1
    );
    Ok((took.as_secs_f64(), f64::from(kib)))
}

/// WireGuard works in threads. If each that wakes may interrupt another, chance decides the size of their batches, and
/// the number of acknowledgements varies by a factor of four.
fn set_preemption(on_wakeup: bool) -> anyhow::Result<()> {
    let script = "d=/sys/kernel/debug; [ -d $d/sched ] || mount -t debugfs none $d; echo $0 >$d/sched/features";
    let feature = if on_wakeup {
        "WAKEUP_PREEMPTION"
    } else {
        "NO_WAKEUP_PREEMPTION"
    };
    let status = std::process::Command::new("sh")
        .args(["-ec", script, feature])
        .status()?;
    ensure!(status.success(), "the guest's scheduler did not take {feature}");
    Ok(())
}

/// Sent and received. Retransmissions and the rate of acknowledgements explain most differences between streams.
fn packets_of_server(side: &Side) -> anyhow::Result<(u64, u64)> {
    let links: serde_json::Value = side.lab.host("n2")?.sh("ip -j -s link show eth0")?.json()?;
    let packets = |way: &str| {
        links[0]["stats64"][way]["packets"]
            .as_u64()
            .context("eth0 has no counters")
    };
    Ok((packets("tx")?, packets("rx")?))
}

fn download(side: &Side, bytes: u32) -> anyhow::Result<Duration> {
    let line = format!("lab-tool fetch --to {} --octets {bytes}", side.target);
    let got: Transfer = side.lab.client()?.sh(&line)?.json()?;
    ensure!(
        got.received == got.wanted && got.wrong == 0,
        "a download failed: {got:?}"
    );
    Ok(Duration::from_millis(got.took_ms))
}

/// The figures of `own`: for netd against each path made by hand, otherwise alone.
fn compare(own: &Counts, all: &[Counts], tunnel: Tunnel) -> Vec<Figure> {
    let metric = |load: &str| match own.contender {
        // The default data path.
        Contender::Ipvs => format!("{}{load}", prefix(tunnel)),
        other => format!("{}_{}{load}", name(other), prefix(tunnel)),
    };
    let others = Vec::from_iter(
        all.iter()
            .filter(|other| is_netd(own.contender) && !is_netd(other.contender)),
    );
    let mut figures = Vec::new();
    for (at, (load, unit)) in LOADS.into_iter().enumerate() {
        if others.is_empty() {
            figures.push(Figure::own("mesh", metric(load), unit, &own.loads[at]));
        }
        for other in &others {
            let rounds = Vec::from_iter(own.loads[at].iter().copied().zip(other.loads[at].iter().copied()));
            figures.extend(Figure::of_costs(
                "mesh",
                metric(load),
                name(other.contender),
                unit,
                &rounds,
            ));
        }
    }
    figures.extend(
        own.at_rest
            .map(|rate| Figure::own("mesh", metric("at_rest"), "instructions/s", &[rate])),
    );
    figures
}
