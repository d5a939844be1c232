//! Verdicts as lines of `netctl status`.

use std::net::IpAddr;

use model::{
    Intent, NodeId, hint,
    reasons::v0_4::SEEN_BY_LEADER,
    verdict::{Condition, Fault},
};
use netd_util::text::list_at_most;

use crate::{
    rows::Facts,
    view::{is_reached, node_row},
};

/// Peers or endpoints that one line names.
const MAX_NAMED: usize = 5;

fn hostname(intent: &Intent, node: NodeId) -> &str {
    intent.nodes.get(&node).map_or("this node", |node| &node.hostname)
}

fn list(names: &[&str]) -> String {
    list_at_most(names, MAX_NAMED)
}

/// The findings against one node, without those that concern a pair.
pub fn problems_of(intent: &Intent, facts: &Facts, node: NodeId) -> Vec<String> {
    let Some(verdict) = facts.verdicts.get(&node) else {
        return Vec::new();
    };
    let name = hostname(intent, node);
    let of_tasks = match verdict.fault {
        Some(Fault::Hung) => Some(format!(
            "{name} hangs: its kernel accepts connections, and no program answers"
        )),
        Some(Fault::Silent) => Some(format!(
            "the host {name} is up, but neither netd, netd-run nor a task answers"
        )),
        Some(Fault::TasksGone) => Some(format!(
            "the host {name} is up, but its tasks are gone, and its netd is stopped or locked"
        )),
        _ if verdict.ended.is_empty() => None,
        _ => {
            let ended = list(&Vec::from_iter(verdict.ended.iter().map(|id| id.as_str())));
            Some(format!("{ended} ended on {name} while its netd is down"))
        }
    };
    let of_tasks = of_tasks.map(|message| hint::inline(&message, &format!("netctl node inspect {name}")));
    of_tasks
        .into_iter()
        .chain(verdict.conditions.iter().map(|condition| describe(*condition, name)))
        .collect()
}

fn describe(condition: Condition, name: &str) -> String {
    let (message, advice) = match condition {
        Condition::RunnerSilent => (
            format!("netd-run on {name} does not answer"),
            "on that node: systemctl restart netd-run",
        ),
        Condition::EngineSilent => (
            format!("Docker on {name} does not answer"),
            "on that node: systemctl status docker",
        ),
        Condition::DiskStalled => (
            format!("a write to the state folder of {name} hangs"),
            "on that node: journalctl -k",
        ),
        Condition::StaleView => (
            format!("{name} gets no changes from the managers, while other nodes do"),
            "netctl doctor",
        ),
        Condition::Isolated => (format!("the tunnel of {name} reaches no other node"), "netctl doctor"),
        Condition::RunsNothing => (
            format!("no task runs on {name}, and none can start there"),
            "netctl doctor",
        ),
    };
    hint::inline(&message, advice)
}

/// The findings of `me` against itself and its tunnels.
pub fn own_problems(intent: &Intent, facts: &Facts, me: NodeId) -> Vec<String> {
    let mut lines = problems_of(intent, facts, me);
    let (name, port) = (hostname(intent, me), intent.settings.data_path_port);
    for (fault, lost) in [
        (Fault::Cut, "all packets"),
        (Fault::Narrow, "packets of full size"),
        (Fault::Flapping, "packets again and again"),
    ] {
        let peers = facts
            .verdicts
            .iter()
            .filter(|(_, verdict)| verdict.fault == Some(fault));
        let peers = list(&Vec::from_iter(peers.map(|(id, _)| hostname(intent, *id))));
        if !peers.is_empty() {
            let message = format!(
                "the tunnel ({port}/udp) between {name} and {peers} loses {lost}, so {name} avoids the tasks there"
            );
            lines.push(hint::inline(&message, "netctl doctor"));
        }
    }
    lines
}

/// Names NAT if the leader cannot reach a node whose own stream arrives from an address that it does not advertise.
pub fn undeclared_nat(intent: &Intent, facts: &Facts, node: NodeId, seen_as: IpAddr) -> Option<String> {
    if is_reached(facts, node) || intent.fields.is_behind_nat(node) {
        return None;
    }
    let (row, seen_as, name) = (node_row(facts, node)?, seen_as.to_canonical(), hostname(intent, node));
    let advertised = row.gossip.ip();
    (![advertised, row.datapath_addr].contains(&seen_as)).then(|| {
        hint::inline(
            &format!(
                "{SEEN_BY_LEADER} {name} as {seen_as}, and does not reach it at {advertised}: it seems to be behind NAT"
            ),
            "let it leave, and join with netctl and --behind-nat",
        )
    })
}
