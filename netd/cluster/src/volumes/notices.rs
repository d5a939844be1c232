//! What the register means for a task or a service, in words.

use std::collections::BTreeMap;

use model::{
    Intent, Name, NodeId,
    api::{LeftBehind, RecordedCopy},
    intent::Service,
    reasons::v0_4::WAITS,
    register::{CopyState, Users},
    spec::VolumePolicy,
};
use netd_util::text::and_more_in_parens;

use super::{
    mounts::{copies, copy, hostname, is_bind, is_moving, is_tracked, lists, of_slot},
    scope::DataMount,
};

/// Why a slot must keep off its data, with the message for its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hold {
    /// The slot waits for other nodes, or for a move to end.
    Waiting(String),
    /// The slot needs the operator's decision, or has gone to another node.
    Blocked(String),
}

/// Why no task of this slot may run on `node`.
pub fn hold(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> Option<Hold> {
    if intent.register().volumes.is_empty() {
        return None;
    }
    let mounts = of_slot(intent, name, service.template(slot).0, slot);
    for DataMount { source, .. } in &mounts {
        if is_moving(intent, source, node) {
            return Some(Hold::Waiting(format!("{WAITS} while its volume {source} is moved")));
        }
        let here = copy(intent, source, node);
        if let Some(copy) = here.filter(|copy| matches!(copy.state, CopyState::Incoming | CopyState::Outdated)) {
            let host = hostname(intent, node, copy);
            let keep = match copy.state {
                CopyState::Outdated => format!("to run on it: netctl volume use {source} {host}; "),
                _ => String::new(),
            };
            return Some(Hold::Blocked(format!(
                "waits, since a move has left an outdated copy of its volume {source} here; {keep}to start with an empty one: netctl volume rm {source} --node {host}"
            )));
        }
    }
    let all = mounts.iter().flat_map(|mount| copies(intent, &mount.source));
    let homes = Vec::from_iter(
        all.filter(|(_, copy)| lists(&copy.users, name, slot))
            .map(|(node, _)| node),
    );
    let is_placed_here = intent.slots(name, node).is_some_and(|slots| slots.contains(slot));
    if !is_placed_here && !homes.is_empty() && !homes.contains(&node) {
        return Some(Hold::Blocked("goes on with the data on another node".to_owned()));
    }
    dispute(intent, name, slot, &mounts).map(Hold::Blocked)
}

/// After a restore, a node says that this slot's newest data is there, and the log cannot tell.
pub(super) fn dispute(intent: &Intent, name: &Name, slot: u32, mounts: &[DataMount]) -> Option<String> {
    mounts.iter().find_map(|DataMount { source, .. }| {
        let (node, copy) = copies(intent, source).find(|(_, copy)| copy.state == CopyState::Unconfirmed && lists(&copy.left_by, name, slot))?;
        let host = hostname(intent, node, copy);
        Some(format!(
            "waits, since {host} says that its volume {source} came there after the backup; if so: netctl volume use {source} {host}; \
             if not: netctl volume rm {source} --node {host} --forget"
        ))
    })
}

/// Why a new slot waits for the operator to choose among the copies on `hosts`.
pub(super) fn choice(volume: &str, hosts: &[&str]) -> String {
    match hosts {
        [host] => format!(
            "waits, since only the confined worker {host} says that it has the volume {volume}; if so: netctl volume use {volume} {host}; \
             if not: netctl volume rm {volume} --node {host} --forget"
        ),
        _ => format!(
            "waits, since {} each have a volume {volume}; to choose one: netctl volume use {volume} NODE",
            hosts.join(", ")
        ),
    }
}

/// A volume that a slot goes on without.
struct Abandoned<'a> {
    slot: u32,
    /// The slot's present node.
    node: NodeId,
    volume: String,
    /// The hosts with the copies that it has left.
    hosts: Vec<&'a str>,
}

/// Names the data that the service's tasks go on without, unless the service has asked for that.
pub fn left_behind(intent: &Intent, name: &Name, service: &Service) -> Option<String> {
    if accepts_loss(service) {
        return None;
    }
    let all = find_abandoned(intent, name, service);
    Some(describe_abandoned(intent, name, all.first()?, all.len() - 1))
}

/// Every task of the cluster that goes on without some of its data.
pub fn all_left_behind(intent: &Intent) -> Vec<LeftBehind> {
    let mut notices = Vec::new();
    if intent.register().volumes.is_empty() {
        return notices;
    }

    for (name, service) in &intent.services {
        let all = find_abandoned(intent, name, service);
        for of_slot in all.chunk_by(|a, b| a.slot == b.slot) {
            let first = &of_slot[0];
            notices.push(LeftBehind {
                service: name.clone(),
                slot: first.slot,
                node: first.node,
                message: describe_abandoned(intent, name, first, of_slot.len() - 1),
                accepted: accepts_loss(service),
            });
        }
    }
    notices
}

/// The cluster's `move` is only the default, and nobody may have thought about this service's data.
fn accepts_loss(service: &Service) -> bool {
    service.spec.fields.volumes == Some(VolumePolicy::Move)
}

fn find_abandoned<'a>(intent: &'a Intent, name: &Name, service: &Service) -> Vec<Abandoned<'a>> {
    let placed = intent
        .placements
        .get(name)
        .filter(|_| is_tracked(intent, name, &service.spec));
    let slots = placed
        .into_iter()
        .flat_map(|placed| placed.iter())
        .flat_map(|(node, slots)| slots.iter().map(|slot| (*node, slot)));

    let mut all = Vec::new();
    for (at, slot) in slots {
        for DataMount { source, writes } in of_slot(intent, name, &service.spec, slot) {
            let left = copies(intent, &source).filter(|(node, copy)| {
                let has_left = match copy.users.get(name) {
                    None => lists(&copy.left_by, name, slot),
                    // Its next task has not begun yet. Or another replica still uses the copy.
                    Some(users) => writes && !is_bind(&source) && users.iter().eq([&slot]),
                };
                *node != at && has_left
            });
            let hosts = Vec::from_iter(left.map(|(node, copy)| hostname(intent, node, copy)));
            if !hosts.is_empty() {
                all.push(Abandoned {
                    slot,
                    node: at,
                    volume: source,
                    hosts,
                });
            }
        }
    }
    all
}

/// `others` is the number of further volumes that the sentence stands for.
fn describe_abandoned(intent: &Intent, name: &Name, abandoned: &Abandoned<'_>, others: usize) -> String {
    let Abandoned {
        slot,
        node,
        volume,
        hosts,
    } = abandoned;

    // `volume rm` would aim at the copy in use.
    let present_host = intent.nodes.get(node).map(|node| node.hostname.as_str());
    if let Some(host) = present_host.filter(|host| hosts[..] == [*host]) {
        return format!(
            "{host} has become a new node, and netd cannot tell whether {name}.{slot} has found its former data in {volume}; if it has: netctl volume use {volume} {host}"
        );
    }

    // Only the operator knows which of several copies counts.
    let host = if let [only] = hosts[..] { only } else { "NODE" };
    let hosts = and_more_in_parens(hosts.join(" and "), others);
    format!(
        "{name}.{slot} has left its volume {volume} behind on {hosts}; to return to it: netctl volume use {volume} {host}; \
         to give it up: netctl volume rm {volume} --node {host}"
    )
}

/// The register's volumes, with those of their users that still mount them.
pub fn recorded(intent: &Intent) -> Vec<RecordedCopy> {
    let unnamed = intent.fields.cluster.unnamed_volumes.values();
    let unnamed = unnamed.flat_map(|slots| slots.values()).flatten();
    let targets = BTreeMap::from_iter(unnamed.map(|(target, volume)| (&volume.name, target)));

    let mut all = Vec::new();
    for (volume, record) in intent.register().volumes.iter().filter(|(source, _)| !is_bind(source)) {
        let mounts_it = |name: &Name, slot: u32| {
            let service = intent.services.get(name);
            service.is_some_and(|service| {
                of_slot(intent, name, &service.spec, slot)
                    .iter()
                    .any(|mount| mount.source == *volume)
            })
        };
        let living = |users: &Users| {
            let living = users
                .iter()
                .filter(|(name, slots)| slots.iter().any(|slot| mounts_it(name, *slot)));
            living.map(|(name, _)| name.clone()).collect()
        };
        all.extend(record.copies.iter().map(|(node, copy)| {
            RecordedCopy {
                name: volume.clone(),
                node: *node,
                hostname: hostname(intent, *node, copy).to_owned(),
                state: copy.state,
                services: living(&copy.users),
                left_by: living(&copy.left_by),
                former_users: Some(
                    copy.users
                        .keys()
                        .filter(|name| !intent.services.contains_key(*name))
                        .cloned()
                        .collect(),
                ),
                unnamed_target: targets.get(volume).map(|target| (*target).clone()),
            }
        }));
    }
    all
}
