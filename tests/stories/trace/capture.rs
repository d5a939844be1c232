//! Compares a trace with what tcpdump saw on the switch and in the tasks.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::{Context, ensure};
use lab::{Host, Lab, Process, until};
use model::api::{Hop, HopKind, HopState, Trace};
use tests::{desired_tasks, hops_text};

const WAIT: Duration = Duration::from_secs(30);

pub(crate) struct Captures {
    /// Its ports have the names of the hosts.
    switch: Process,
    tasks: BTreeMap<String, Process>,
}

fn tcpdump(host: &Host, name: &str, prefix: &str) -> anyhow::Result<Process> {
    let line = format!("{prefix} tcpdump --immediate-mode -s 256 -lnt -i any port 80 or port 8080 or port 4789");
    let mut process = host.spawn(&format!("capture-{name}"), &line.split_whitespace().collect::<Vec<_>>())?;
    process.line("listening on", WAIT)?;
    Ok(process)
}

/// Waits for a packet with all of `parts`.
fn find(capture: &Process, parts: &[&str]) -> anyhow::Result<()> {
    let (found, _) = until(&format!("a packet with {parts:?}"), WAIT, || {
        // The inner packet of VXLAN has a line of its own.
        let text = capture.output().replace("\nIP", " IP");
        let mut lines = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        Ok(lines.find(|line| parts.iter().all(|part| line.contains(part))))
    })?;
    println!("    tcpdump: {found:.170}");
    Ok(())
}

pub(crate) fn hop(trace: &Trace, kind: HopKind) -> anyhow::Result<&Hop> {
    trace
        .hops
        .iter()
        .find(|hop| hop.kind == kind)
        .with_context(|| format!("no hop {kind:?}:\n{}", hops_text(trace)))
}

/// A hop's address as tcpdump prints it.
fn address(hop: &Hop) -> anyhow::Result<String> {
    let address: SocketAddr = hop.address.context("a hop without an address")?;
    Ok(format!("{}.{}", address.ip(), address.port()))
}

impl Captures {
    pub(crate) fn start(lab: &Lab) -> anyhow::Result<Captures> {
        let mut tasks = BTreeMap::new();
        for task in desired_tasks(lab.host("n1")?)? {
            let (id, enter) = (
                task.id.to_string(),
                format!("nsenter --net=/run/netd/netns/{}", task.id),
            );
            tasks.insert(id.clone(), tcpdump(lab.host(&task.hostname)?, &id, &enter)?);
        }
        Ok(Captures {
            switch: tcpdump(lab.switch(), "wire", "")?,
            tasks,
        })
    }

    /// Checks that the probe and its answer took the way that `trace` names.
    pub(crate) fn confirm(&self, lab: &Lab, trace: &Trace) -> anyhow::Result<()> {
        ensure!(
            trace.hops.iter().all(|hop| hop.state == HopState::Ok),
            "{}",
            hops_text(trace)
        );
        let (backend, tunnel, device) = (
            hop(trace, HopKind::Backend)?,
            hop(trace, HopKind::Tunnel)?,
            hop(trace, HopKind::Device)?,
        );
        let from_tables = backend.evidence.concat().starts_with("flow in") && tunnel.evidence.len() == 2;
        ensure!(
            from_tables && device.endpoint == backend.endpoint,
            "{}",
            hops_text(trace)
        );

        let client = address(hop(trace, HopKind::Source)?)?;
        let (request, reply) = (format!(" {client} > "), format!(" > {client}:"));
        if let Ok(ingress) = hop(trace, HopKind::Ingress) {
            let plain = format!("{request}{}:", address(hop(trace, HopKind::Port)?)?);
            find(&self.switch, &[&format!("{} Out ", ingress.node), &plain])?;
        }
        let (near, far) = (lab.host(&tunnel.node)?, lab.host(&hop(trace, HopKind::Node)?.node)?);
        let (outer, vni) = (
            format!("> {}: VXLAN", address(tunnel)?),
            format!("vni {} ", tunnel.vni.context("no VNI")?),
        );
        let wire = |from: &Host, to: &Host| {
            let family = if from.address().is_ipv4() { "IP" } else { "IP6" };
            format!("{} Out {family} {}.", to.name(), from.address())
        };
        find(&self.switch, &[&wire(near, far), &outer, &vni, &request])?;

        // The task may see another port than the client's. The hop says which.
        let delivered = device
            .detail
            .split(' ')
            .find_map(|word| word.parse::<SocketAddr>().ok());
        let delivered = delivered.context("no delivered source")?;
        ensure!(
            client.starts_with(&format!("{}.", delivered.ip())),
            "{}",
            hops_text(trace)
        );
        let request = format!(" {}.{} > ", delivered.ip(), delivered.port());
        let id = backend.endpoint.as_ref().context("no backend")?;
        find(
            self.tasks.get(id.as_str()).context("no such task")?,
            &[&format!("{request}{}:", address(backend)?)],
        )?;
        find(&self.switch, &[&wire(far, near), &vni, &reply])?;

        let sandbox = tunnel.vni.filter(|_| tests::by_ipvs());
        let ip = sandbox.map_or("ip".to_owned(), |vni| {
            format!("nsenter --net=/run/netd/netns/net-{vni} ip")
        });
        let link = far
            .sh(&format!(
                "{ip} link show {}",
                device.device.as_ref().context("no veth")?
            ))?
            .ok()?;
        ensure!(link.stdout.contains(&format!("alias netd:ep:{id}\n")), "{link:?}");
        Ok(())
    }
}
