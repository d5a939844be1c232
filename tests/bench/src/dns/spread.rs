//! Times a health report until names and the mesh of every node follow it. All daemons share the bench's CPU.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::ensure;
use lab::{Lab, Options};

use super::CLIENT;
use super::probe::{Backend, Client, Way, on_own_thread};
use crate::{Effort, figure::Figure, gossip::percentile};

pub(super) const NODES: u8 = 25;
/// Changes in a round. Half withdraw the endpoint, and half bring it back.
const CHANGES: usize = 8;

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let lab = Lab::new("bench-dns-spread", Options::new(NODES, 0, programs).without_ipv6())?;
    lab.form_cluster()?;
    let manager = lab.host("n1")?;
    manager.netctl("network create app --subnet 10.77.0.0/16")?.ok()?;
    let mut clients = Vec::new();
    for node in lab.nodes() {
        node.attach(CLIENT, "app", None)?;
        clients.push(Client::of(node)?);
    }
    let mut rounds = [Vec::new(), Vec::new()];
    for origin in lab.nodes().iter().step_by(5).take(effort.rounds as usize) {
        let service = format!("on-{}", origin.name());
        manager
            .netctl(&format!("service create {service} --network app --replicas 0"))?
            .ok()?;
        let mut backend = Backend::start(origin, &service)?;
        let delays = on_own_thread(|| round(&mut backend, &clients))?;
        for (rounds, mut delays) in rounds.iter_mut().zip(delays) {
            rounds.push(percentile(&mut delays, 0.99));
        }
    }
    let figure =
        |(way, p99): (Way, Vec<f64>)| Figure::own("dns", format!("{}_{NODES}_nodes_p99", way.metric()), "s", &p99);
    Ok(Way::BOTH.into_iter().zip(rounds).map(figure).collect())
}

/// Seconds for each change and node, in the order of [`Way::BOTH`].
fn round(backend: &mut Backend, clients: &[Client]) -> anyhow::Result<[Vec<f64>; 2]> {
    let mut delays = [Vec::new(), Vec::new()];
    // Every node must know the new endpoint first.
    change(backend, clients, true)?;
    for n in 0..CHANGES {
        for (way, seconds) in change(backend, clients, n % 2 == 1)? {
            delays[way as usize].push(seconds);
        }
    }
    Ok(delays)
}

/// Asks the nodes in turn, so each delay is an upper bound.
fn change(backend: &mut Backend, clients: &[Client], healthy: bool) -> anyhow::Result<Vec<(Way, f64)>> {
    sleep(Duration::from_millis(200));
    let mut waiting: Vec<_> = clients.iter().flat_map(|c| Way::BOTH.map(|way| (c, way))).collect();
    let (mut delays, start) = (Vec::new(), Instant::now());
    backend.report(healthy)?;
    while !waiting.is_empty() {
        ensure!(
            start.elapsed().as_secs() < 30,
            "{} probes did not see healthy = {healthy} in 30 s",
            waiting.len()
        );
        for (client, way) in std::mem::take(&mut waiting) {
            client.enter()?;
            match backend.is_reached(way)? == Some(healthy) {
                true => delays.push((way, start.elapsed().as_secs_f64())),
                false => waiting.push((client, way)),
            }
        }
        sleep(Duration::from_millis(2));
    }
    Ok(delays)
}
