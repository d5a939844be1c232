//! Attributes the faults of links to nodes, and words them.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    NodeId,
    api::{DoctorVerdict, Finding},
};
use netd_util::text::list_at_most;

use super::{
    Links,
    fault::{DropPoint, Fault},
    probe::Probe,
};
use crate::{
    check::Check,
    members::{Member, Members},
};

/// Peers that a finding names. It counts the others.
const NAMED: usize = 3;

type Pair<'a> = (&'a Member, &'a Member);

/// The checks `ports` and `mtu`. One cause gives one finding, however many links it breaks.
pub fn judge(members: &Members, links: &Links) -> Vec<Finding> {
    let mut broken: BTreeMap<Fault, Vec<Pair<'_>>> = BTreeMap::new();
    for ((from, to), link) in links {
        if let Some((from, to)) = members.get(from).zip(members.get(to)) {
            for fault in link.faults(from, to) {
                broken.entry(fault).or_default().push((from, to));
            }
        }
    }
    let mut findings: Vec<Finding> = members.values().flat_map(|m| passed(members, links, m)).collect();
    for (fault, pairs) in &broken {
        for (node, pairs) in by_culprit(fault, pairs).into_values() {
            findings.push(node.assign(describe(fault, node, &directions(node, &pairs))));
        }
    }
    findings
}

/// Counts the peers that this node's probes reached.
fn passed(members: &Members, links: &Links, node: &Member) -> Vec<Finding> {
    let size = node.answer.as_ref().map_or(0, |host| host.largest_packet);
    let (mut probed, mut open, mut wide) = (0, 0, 0);
    for ((_, to), link) in links.range((node.id, NodeId(0))..=(node.id, NodeId(u64::MAX))) {
        if let Some((to, received)) = members.get(to).zip(link.received.as_ref()) {
            probed += 1;
            open += usize::from(link.faults(node, to).iter().all(|f| matches!(f, Fault::Mtu { .. })));
            wide += usize::from(received.delivered.contains(&Probe::Tunnel(size)));
        }
    }
    let ports = (open > 0).then(|| Check::PORTS.ok(format!("all ports are open to {open} of {probed} peers")));
    let mtu =
        (wide > 0).then(|| Check::MTU.ok(format!("tunnel packets of {size} bytes reach {wide} of {probed} peers")));
    ports
        .into_iter()
        .chain(mtu)
        .map(|finding| node.assign(finding))
        .collect()
}

/// A fault between two hosts goes to the one that has it on more links, else to the receiver.
fn by_culprit<'a>(fault: &Fault, pairs: &[Pair<'a>]) -> BTreeMap<NodeId, (&'a Member, Vec<Pair<'a>>)> {
    let mut involved: BTreeMap<NodeId, usize> = BTreeMap::new();
    for id in pairs.iter().flat_map(|(from, to)| [from.id, to.id]) {
        *involved.entry(id).or_default() += 1;
    }
    let mut out = BTreeMap::new();
    for &(from, to) in pairs {
        let culprit = match fault {
            Fault::Udp {
                at: DropPoint::Sender, ..
            }
            | Fault::Translated(_) => from,
            Fault::Udp {
                at: DropPoint::Receiver,
                ..
            } => to,
            _ if involved[&from.id] > involved[&to.id] => from,
            _ => to,
        };
        out.entry(culprit.id)
            .or_insert((culprit, Vec::new()))
            .1
            .push((from, to));
    }
    out
}

/// Such as `from n1, n3 to n2`.
fn directions(node: &Member, pairs: &[Pair<'_>]) -> String {
    let senders = list(
        pairs
            .iter()
            .filter(|(_, to)| to.id == node.id)
            .map(|(from, _)| &*from.name)
            .collect(),
    );
    let receivers = list(
        pairs
            .iter()
            .filter(|(from, _)| from.id == node.id)
            .map(|(_, to)| &*to.name)
            .collect(),
    );
    let name = &node.name;
    match (&*senders, &*receivers) {
        (_, "") => format!("from {senders} to {name}"),
        ("", _) => format!("from {name} to {receivers}"),
        _ if senders == receivers => format!("both ways between {name} and {senders}"),
        _ => format!("from {senders} to {name} and from {name} to {receivers}"),
    }
}

fn list(names: BTreeSet<&str>) -> String {
    list_at_most(names, NAMED)
}

fn describe(fault: &Fault, node: &Member, way: &str) -> Finding {
    let name = &node.name;
    match fault {
        Fault::Udp {
            port,
            purpose,
            at: DropPoint::Network,
        } => Check::PORTS.failed(
            format!("{port}/udp ({purpose}) is lost in the network {way}"),
            format!("open {port}/udp in the firewalls or security groups between these nodes"),
        ),
        Fault::Udp { port, purpose, .. } => Check::PORTS.failed(
            format!("the firewall of {name} drops {port}/udp ({purpose}) {way}"),
            format!("accept {port}/udp between the nodes; nft list ruleset and iptables-save show the rules"),
        ),
        Fault::Tcp { port, error } => Check::PORTS.failed(
            format!("{port}/tcp is closed {way}: {error}"),
            format!("open {port}/tcp in the firewalls on and between these nodes"),
        ),
        Fault::Translated(source) => Check::PORTS.failed(
            format!("tunnel packets {way} arrive with the source {source}, which is not the address of {name}"),
            format!(
                "exempt the tunnel from NAT, or set datapath.address = \"{source}\", or join again with --behind-nat"
            ),
        ),
        Fault::Mtu {
            needed,
            passes,
            fragments_pass,
        } => {
            let (verdict, fate) = match fragments_pass {
                true => (DoctorVerdict::Warning, "are fragmented"),
                false => (DoctorVerdict::Failed, "are lost"),
            };
            let reason = format!("tunnel packets of {needed} bytes {fate} {way}; {passes} bytes pass");
            Check::MTU.finding(verdict, reason, mtu_fix(node, *needed, *passes))
        }
    }
}

fn mtu_fix(node: &Member, needed: u16, passes: u16) -> String {
    let lower = format!("set the MTU of every node's device to {passes}");
    match &node.answer {
        Ok(host) if host.device_mtu < needed.into() => {
            format!(
                "ip link set {} mtu {needed}\nif its network cannot carry that, {lower}",
                host.device
            )
        }
        _ => format!("raise the MTU of the network between these nodes to {needed}, or {lower}"),
    }
}
