//! Steps that send traffic and count the answers.

use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{bail, ensure};
use lab::traffic::{Tally, Transfer};
use lab::{Host, Output, Process, eventually};

/// Runs `lab-tool tally` on a host, or in one of its namespaces.
pub fn tally(host: &Host, netns: Option<&str>, words: &str) -> anyhow::Result<Tally> {
    host.sh_in(netns, &format!("lab-tool tally {words}"))?.json()
}

/// Like [`tally`], but fails unless every attempt is answered.
pub fn all_answered(host: &Host, netns: Option<&str>, words: &str) -> anyhow::Result<Tally> {
    let seen = tally(host, netns, words)?;
    if seen.errors() > 0 || seen.tried == 0 {
        bail!(
            "{}{}: tally {words}: {seen}",
            host.name(),
            netns.map(|n| format!("/{n}")).unwrap_or_default()
        );
    }
    Ok(seen)
}

/// Like [`all_answered`], but the backends must also see the client's own address.
pub fn address_kept(host: &Host, netns: Option<&str>, words: &str) -> anyhow::Result<Tally> {
    let seen = all_answered(host, netns, words)?;
    ensure!(
        seen.address_kept == seen.ok(),
        "tally {words}: the client was seen under another address: {seen}"
    );
    Ok(seen)
}

fn port_range(first: u16, count: u16) -> String {
    format!(
        "echo {first} {} >/proc/sys/net/ipv4/ip_local_port_range",
        first + count - 1
    )
}

/// Gives a host or namespace the next `count` unused ephemeral ports, out of 40,000 per story. So no flow meets
/// the entries of an earlier one.
pub fn ports_apart(host: &Host, netns: Option<&str>, count: u16) -> anyhow::Result<()> {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let first = NEXT.fetch_add(count, Ordering::Relaxed);
    ensure!(first <= 60_000 - count, "this story has used all its ports");
    let argv = ["sh", "-c", &port_range(first, count)];
    match netns {
        Some(netns) => host.in_netns(netns, &argv)?,
        None => host.run(&argv)?,
    }
    .ok()?;
    Ok(())
}

/// Starts `lab-tool tally` in the background and returns once it sends. `name` names its log.
pub fn start_tally(host: &Host, name: &str, words: &str) -> anyhow::Result<Process> {
    let argv: Vec<&str> = ["lab-tool", "tally", "--announce"]
        .into_iter()
        .chain(words.split(' '))
        .collect();
    let mut load = host.spawn(name, &argv)?;
    load.line("ready", Duration::from_secs(20))?;
    Ok(load)
}

/// Connections a second of [`start_steady`].
pub const STEADY_RATE: u32 = 50;

/// Opens connections in the background for `seconds`, each with a time limit of 1 s.
pub fn start_steady(host: &Host, name: &str, to: &str, seconds: u32) -> anyhow::Result<Process> {
    start_tally(
        host,
        name,
        &format!("--to {to} --rate {STEADY_RATE} --duration {seconds}"),
    )
}

/// Like [`start_steady`], but returns only when the load has had the time to reach every backend.
pub fn start_warm(host: &Host, name: &str, to: &str, seconds: u32) -> anyhow::Result<Process> {
    let load = start_steady(host, name, to, seconds)?;
    std::thread::sleep(Duration::from_secs(1));
    Ok(load)
}

/// Starts a download at `rate` bytes a second and returns once it receives.
pub fn start_fetch(host: &Host, name: &str, to: &str, bytes: u64, rate: u64) -> anyhow::Result<Process> {
    let line = format!("lab-tool fetch --to {to} --octets {bytes} --rate {rate}");
    let mut fetch = host.spawn(name, &line.split(' ').collect::<Vec<_>>())?;
    fetch.line("receiving", Duration::from_secs(10))?;
    Ok(fetch)
}

/// Downloads `bytes` and fails unless all arrive.
pub fn fetch_whole(host: &Host, netns: Option<&str>, to: &str, bytes: u64) -> anyhow::Result<()> {
    let line = format!("lab-tool fetch --to {to} --octets {bytes}");
    let fetched: Transfer = host.sh_in(netns, &line)?.json()?;
    ensure!(
        fetched.lost() == 0 && fetched.error.is_none(),
        "{} from {to}: {fetched:?}",
        host.name()
    );
    Ok(())
}

/// Waits until `to` answers a ping from `netns`. The row of a new endpoint takes a moment to arrive by gossip.
pub fn answers_ping(host: &Host, netns: &str, to: &str) -> anyhow::Result<Duration> {
    eventually(&format!("{netns} to reach {to}"), Duration::from_secs(10), || {
        Ok(host.in_netns(netns, &["ping", "-c", "1", "-W", "1", to])?.success())
    })
}

/// Pings from an address of `app` that `netns` was not given. Returns whether an answer came.
pub fn ping_from_foreign_source(host: &Host, netns: &str, to: &str, count: u32) -> anyhow::Result<bool> {
    const SOURCE: &str = "10.77.200.200";
    host.sh(&format!("ip -n {netns} addr add {SOURCE}/32 dev eth0"))?.ok()?;
    let ping = host.sh_in(Some(netns), &format!("ping -c {count} -i 0.05 -W 1 -I {SOURCE} {to}"))?;
    host.sh(&format!("ip -n {netns} addr del {SOURCE}/32 dev eth0"))?.ok()?;
    Ok(ping.success())
}

/// Sends VXLAN packets (RFC 7348) with VNI 1 and an empty Ethernet frame.
pub fn send_vxlan(from: &Host, to: &Host, count: u32) -> anyhow::Result<Output> {
    let frame = format!("0800000000000100{}0800{}", "020000000001020000000002", "00".repeat(46));
    from.sh(&format!("lab-tool send --to {} --hex {frame} -n {count}", to.at(4789)))?
        .ok()
}
