//! Words the faults that probes have found in nodes, their *verdicts*, as problems.

use std::net::IpAddr;

use model::{
    Intent, NodeId, Outage,
    problem::{Cause, Problem},
    verdict::{Condition, Fault, Verdict},
};
use netd_util::{shell::Word, text::list_at_most};

use crate::{
    facts::{Facts, is_reached, node_row},
    outage,
};

/// Maximum peers or endpoints that one problem names.
const MAX_NAMED: usize = 5;

fn hostname(intent: &Intent, node: NodeId) -> &str {
    intent.nodes.get(&node).map_or("this node", |node| &node.hostname)
}

fn list_names(names: &[&str]) -> String {
    list_at_most(names, MAX_NAMED)
}

/// Describes the problems of one node, except those of its tunnel to a particular peer.
pub fn problems_of(intent: &Intent, facts: &Facts, node: NodeId) -> Vec<Problem> {
    let Some(verdict) = facts.verdicts.get(&node) else {
        return Vec::new();
    };

    let name = hostname(intent, node);
    let ended = list_names(&Vec::from_iter(verdict.ended.iter().map(|id| id.as_str())));
    let of_tasks = describe_fault(verdict, name).or_else(|| {
        let message = format!("{ended} ended on {name} while its netd is down");
        (!verdict.ended.is_empty()).then(|| with_inspection(message, name))
    });

    let of_conditions = verdict.conditions.iter();
    let of_conditions = of_conditions.map(|condition| describe_condition(*condition, name));
    of_tasks.into_iter().chain(of_conditions).collect()
}

/// Returns the one of [`problems_of`] that keeps all tasks of the node from serving, if there is one.
pub fn reason_not_to_serve(intent: &Intent, facts: &Facts, node: NodeId) -> Option<Problem> {
    /// Nothing runs because netd-run or Docker is silent, so their remedies are the ones that help.
    const DEEPEST_FIRST: [Condition; 4] = [
        Condition::Isolated,
        Condition::RunnerSilent,
        Condition::EngineSilent,
        Condition::RunsNothing,
    ];

    let verdict = facts.verdicts.get(&node)?;
    let name = hostname(intent, node);
    describe_fault(verdict, name).or_else(|| {
        let condition = DEEPEST_FIRST.into_iter().find(|condition| verdict.has(*condition))?;
        verdict.is_unfit().then(|| describe_condition(condition, name))
    })
}

/// Describes a fault of the whole host. Returns `None` for one of a tunnel.
fn describe_fault(verdict: &Verdict, name: &str) -> Option<Problem> {
    let message = match verdict.fault? {
        Fault::Hung => format!("{name} hangs: its kernel accepts connections, and no program answers"),
        Fault::Silent => format!("the host {name} is up, but neither netd, netd-run nor a task answers"),
        Fault::TasksGone => {
            let outage = if verdict.is_locked {
                Outage::NetdLocked
            } else {
                Outage::NetdStopped
            };
            let message = format!("the host {name} is up, but its tasks are gone, and its netd is stopped or locked");
            return Some(Problem::new(message, outage.remedy()).caused_by(Cause::Probes));
        }
        _ => return None,
    };
    Some(with_inspection(message, name))
}

fn with_inspection(message: String, name: &str) -> Problem {
    Problem::new(message, format!("netctl node inspect {}", Word(name))).caused_by(Cause::Probes)
}

fn describe_condition(condition: Condition, name: &str) -> Problem {
    let (message, advice) = match condition {
        Condition::RunnerSilent => return outage::describe(name, Outage::NoRunner).caused_by(Cause::Runner),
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
    Problem::new(message, advice).caused_by(Cause::Probes)
}

/// Describes the problems that `me` has found in itself and in its tunnels.
pub fn own_problems(intent: &Intent, facts: &Facts, me: NodeId) -> Vec<Problem> {
    let mut problems = problems_of(intent, facts, me);
    let name = hostname(intent, me);
    let port = intent.settings.data_path_port;

    for (fault, lost) in [
        (Fault::Cut, "all packets"),
        (Fault::Narrow, "packets of full size"),
        (Fault::Flapping, "packets again and again"),
    ] {
        let peers = facts
            .verdicts
            .iter()
            .filter(|(_, verdict)| verdict.fault == Some(fault));
        let peers = list_names(&Vec::from_iter(peers.map(|(id, _)| hostname(intent, *id))));
        if !peers.is_empty() {
            let message = format!(
                "the tunnel ({port}/udp) between {name} and {peers} loses {lost}, so {name} avoids the tasks there"
            );
            problems.push(Problem::new(message, "netctl doctor").caused_by(Cause::Probes));
        }
    }
    problems
}

/// Warns that `node` seems to be behind NAT without having said so: the leader cannot reach it, and its connection
/// comes from an address, `seen_as`, that it does not advertise.
pub fn undeclared_nat(intent: &Intent, facts: &Facts, node: NodeId, seen_as: IpAddr) -> Option<Problem> {
    if is_reached(facts, node) || intent.fields.is_behind_nat(node) {
        return None;
    }

    let row = node_row(facts, node)?;
    let seen_as = seen_as.to_canonical();
    let advertised = row.gossip.ip();
    if seen_as == advertised || seen_as == row.datapath_addr {
        return None;
    }

    let name = hostname(intent, node);
    let message = format!(
        "the leader sees {name} as {seen_as}, and does not reach it at {advertised}: it seems to be behind NAT"
    );
    Some(Problem::new(message, "let it leave, and join with netctl and --behind-nat").caused_by(Cause::NodeAddress))
}
