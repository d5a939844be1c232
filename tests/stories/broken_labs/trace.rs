//! `netctl trace` must name the hop of each fault that is on the way, and pass all others.

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};
use model::api::HopKind;
use tests::{hops_text, trace_fails, trace_passes};

use super::doctor::SOON;

/// From n1's published port through the tunnel to the task on n2.
const TO_WEB: &str = "n1 web --timeout 1s";

/// Repeats the trace, since a restarted netd needs a moment to be reachable.
fn shows(n1: &Host, words: &str, text: &str) -> Result<()> {
    eventually(&format!("a trace with {text:?}"), SOON, || {
        let hops = hops_text(&trace_passes(n1, words)?);
        ensure!(hops.contains(text), "{hops}");
        Ok(true)
    })
    .map(drop)
}

/// The fault is not on the way.
pub(crate) fn passes(n1: &Host) -> Result<()> {
    shows(n1, TO_WEB, "full size pass to n2")
}

pub(crate) fn wrong_mtu(n1: &Host) -> Result<()> {
    trace_fails(n1, TO_WEB, (HopKind::Mtu, "n2", "mtu"), "1400 bytes pass")
}

pub(crate) fn closed_tunnel(n1: &Host, reason: &str) -> Result<()> {
    trace_fails(n1, TO_WEB, (HopKind::Tunnel, "n2", reason), "4789/udp")
}

pub(crate) fn not_forwarded(lab: &Lab) -> Result<()> {
    let words = format!("web.1 {} --timeout 1s", lab.switch().at(53));
    trace_fails(
        lab.host("n1")?,
        &words,
        (HopKind::Forward, "n2", "not_forwarded"),
        "FORWARD",
    )
}

/// n2's kernel still forwards.
pub(crate) fn no_daemon(n1: &Host) -> Result<()> {
    shows(n1, TO_WEB, "Device n2 Unknown")
}

pub(crate) fn dead_resolver(lab: &Lab) -> Result<()> {
    let (at, resolver) = (
        (HopKind::Name, "n2", "resolver_failed"),
        lab.switch().address().to_string(),
    );
    trace_fails(lab.host("n1")?, "web.1 missing.example.net:80", at, &resolver)
}

pub(crate) fn port_taken(n1: &Host) -> Result<()> {
    shows(
        n1,
        "outside n2:80",
        "Port n2 Ok: 80/tcp is published by web, which hides lab-tool",
    )
}

pub(crate) fn no_runner(n1: &Host) -> Result<()> {
    n1.netctl("service create late -d --network app -p 81:81 --constraint node.hostname==n2 -- sleep 600")?
        .ok()?;
    eventually("a trace to a service without tasks", SOON, || {
        trace_fails(
            n1,
            "n1 late",
            (HopKind::Backend, "n1", "no_backend"),
            "netd-run does not run",
        )
        .map(|()| true)
    })?;
    n1.netctl("service rm late -d")?.ok().map(drop)
}

/// The fault is on the way while n1 takes `taker` for the owner of the address.
pub(crate) fn same_address(n1: &Host, taker: &Host, owner: &Host) -> Result<()> {
    let resolve_to = |host: &Host| {
        let mac = host.script("ip -br link show eth0 | awk '{printf $3}'", &[])?.stdout;
        n1.sh(&format!(
            "ip neighbour replace {} lladdr {mac} dev eth0",
            owner.address()
        ))?
        .ok()
    };
    resolve_to(taker)?;
    trace_fails(
        n1,
        TO_WEB,
        (HopKind::Tunnel, "n2", "duplicate_address"),
        "share the address",
    )?;
    resolve_to(owner).map(drop)
}
