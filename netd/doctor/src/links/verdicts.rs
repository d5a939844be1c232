//! Turns the faults of links into the findings of the checks `ports` and `mtu`.
//!
//! A link is one direction between two nodes. One firewall rule can break many links, so equal faults are
//! grouped, and reported once for the node that most likely causes them.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    NodeId,
    api::{DoctorVerdict, Finding},
};
use netd_util::{shell::Word, text::list_at_most};

use super::{
    Links,
    fault::{DropPoint, Fault},
    probe::Probe,
};
use crate::{
    check::Check,
    members::{Member, Members},
};

/// A finding names this many peers, and counts the others.
const MAX_NAMED_PEERS: usize = 3;

/// The sender and the receiver of a link.
type Pair<'a> = (&'a Member, &'a Member);

/// Returns each node's successes, and one finding for each cause of faults.
pub fn judge(members: &Members, links: &Links) -> Vec<Finding> {
    let mut broken: BTreeMap<Fault, Vec<Pair<'_>>> = BTreeMap::new();
    for ((from, to), link) in links {
        if let Some((from, to)) = members.get(from).zip(members.get(to)) {
            for fault in link.faults(from, to) {
                broken.entry(fault).or_default().push((from, to));
            }
        }
    }

    let mut findings: Vec<Finding> = members
        .values()
        .flat_map(|member| summarize_working_links(members, links, member))
        .collect();
    for (fault, pairs) in &broken {
        for (node, pairs) in group_by_culprit(fault, pairs).into_values() {
            findings.push(node.assign(describe_fault(fault, node, &describe_directions(node, &pairs))));
        }
    }
    findings
}

/// Returns `ok` findings that count the peers that this node's probes reached.
fn summarize_working_links(members: &Members, links: &Links, node: &Member) -> Vec<Finding> {
    let size = node.answer.as_ref().map_or(0, |host| host.largest_packet);
    let mut probed = 0;
    let mut open = 0;
    let mut full_size = 0;
    for ((_, to), link) in links.range((node.id, NodeId(0))..=(node.id, NodeId(u64::MAX))) {
        if let Some((to, received)) = members.get(to).zip(link.received.as_ref()) {
            probed += 1;
            // A path with too small an MTU still has its ports open.
            if link
                .faults(node, to)
                .iter()
                .all(|fault| matches!(fault, Fault::Mtu { .. }))
            {
                open += 1;
            }
            if received.delivered.contains(&Probe::Tunnel(size)) {
                full_size += 1;
            }
        }
    }

    let mut findings = Vec::new();
    if open > 0 {
        let reason = format!("all ports are open to {open} of {probed} peers");
        findings.push(node.assign(Check::PORTS.ok(reason)));
    }
    if full_size > 0 {
        let reason = format!("tunnel packets of {size} bytes reach {full_size} of {probed} peers");
        findings.push(node.assign(Check::MTU.ok(reason)));
    }
    findings
}

/// Groups the links that have `fault` by the node to blame.
///
/// If the fault itself points at neither end, that is the node with more such links, or else the receiver.
fn group_by_culprit<'a>(fault: &Fault, pairs: &[Pair<'a>]) -> BTreeMap<NodeId, (&'a Member, Vec<Pair<'a>>)> {
    let mut link_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for id in pairs.iter().flat_map(|(from, to)| [from.id, to.id]) {
        *link_counts.entry(id).or_default() += 1;
    }

    let mut groups = BTreeMap::new();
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
            _ if link_counts[&from.id] > link_counts[&to.id] => from,
            _ => to,
        };
        let (_, links) = groups.entry(culprit.id).or_insert((culprit, Vec::new()));
        links.push((from, to));
    }
    groups
}

/// Describes the links of `node` in a phrase such as `from n1, n3 to n2`.
fn describe_directions(node: &Member, pairs: &[Pair<'_>]) -> String {
    let mut senders = BTreeSet::new();
    let mut receivers = BTreeSet::new();
    for (from, to) in pairs {
        if to.id == node.id {
            senders.insert(from.name.as_str());
        }
        if from.id == node.id {
            receivers.insert(to.name.as_str());
        }
    }

    let senders = list_at_most(senders, MAX_NAMED_PEERS);
    let receivers = list_at_most(receivers, MAX_NAMED_PEERS);
    let name = &node.name;
    match (&*senders, &*receivers) {
        (_, "") => format!("from {senders} to {name}"),
        ("", _) => format!("from {name} to {receivers}"),
        _ if senders == receivers => format!("both ways between {name} and {senders}"),
        _ => format!("from {senders} to {name} and from {name} to {receivers}"),
    }
}

fn describe_fault(fault: &Fault, node: &Member, directions: &str) -> Finding {
    let name = &node.name;
    match fault {
        Fault::Udp {
            port,
            purpose,
            at: DropPoint::Network,
        } => Check::PORTS.failed(
            format!("{port}/udp ({purpose}) is lost in the network {directions}"),
            format!("open {port}/udp in the firewalls or security groups between these nodes"),
        ),
        Fault::Udp { port, purpose, .. } => Check::PORTS.failed(
            format!("the firewall of {name} drops {port}/udp ({purpose}) {directions}"),
            format!("accept {port}/udp between the nodes; nft list ruleset and iptables-save show the rules"),
        ),
        Fault::Tcp { port, error } => Check::PORTS.failed(
            format!("{port}/tcp is closed {directions}: {error}"),
            format!("open {port}/tcp in the firewalls on and between these nodes"),
        ),
        Fault::Translated(source) => Check::PORTS.failed(
            format!("tunnel packets {directions} arrive with the source {source}, which is not the address of {name}"),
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
            let reason = format!("tunnel packets of {needed} bytes {fate} {directions}; {passes} bytes pass");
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
                Word(&host.device),
                needed = Word(&needed)
            )
        }
        _ => format!("raise the MTU of the network between these nodes to {needed}, or {lower}"),
    }
}
