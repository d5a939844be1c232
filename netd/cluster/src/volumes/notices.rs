//! What the register means for a task or a service, in words.

use model::{
    Intent, Name, NodeId,
    api::RecordedCopy,
    intent::Service,
    register::{CopyState, Users},
};

use super::mounts::{DataMount, copies, copy, hostname, is_bind, is_moving, is_tracked, lists, of_slot};

/// Why no task of this slot may run on `node`.
pub fn hold(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> Option<String> {
    if intent.register().volumes.is_empty() {
        return None;
    }
    let mounts = of_slot(intent, name, service.template(slot).0, slot);
    for DataMount { source, .. } in &mounts {
        if is_moving(intent, source, node) {
            return Some(format!("waits while its volume {source} is moved"));
        }
        let here = copy(intent, source, node);
        if let Some(copy) = here.filter(|copy| matches!(copy.state, CopyState::Incoming | CopyState::Outdated)) {
            let host = hostname(intent, node, copy);
            let keep = match copy.state {
                CopyState::Outdated => format!("to run on it: netctl volume use {source} {host}; "),
                _ => String::new(),
            };
            return Some(format!(
                "waits, since a move has left an outdated copy of its volume {source} here; {keep}to start with an empty one: netctl volume rm {source} --node {host}"
            ));
        }
    }
    let all = mounts.iter().flat_map(|mount| copies(intent, &mount.source));
    let homes = Vec::from_iter(
        all.filter(|(_, copy)| lists(&copy.users, name, slot))
            .map(|(node, _)| node),
    );
    let is_placed_here = intent.slots(name, node).is_some_and(|slots| slots.contains(slot));
    if !is_placed_here && !homes.is_empty() && !homes.contains(&node) {
        return Some("goes on with the data on another node".to_owned());
    }
    dispute(intent, name, slot, &mounts)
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

/// Names the data that the service's tasks go on without.
pub fn left_behind(intent: &Intent, name: &Name, service: &Service) -> Option<String> {
    let placed = intent.placements.get(name).filter(|_| is_tracked(&service.spec))?;
    let mut notices = Vec::new();
    for (at, slot) in placed
        .iter()
        .flat_map(|(node, slots)| slots.iter().map(|slot| (*node, slot)))
    {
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
                notices.push((slot, at, source, hosts));
            }
        }
    }
    let (slot, at, volume, hosts) = notices.first()?;
    // `volume rm` would aim at the copy in use.
    if let Some(host) = intent
        .nodes
        .get(at)
        .map(|node| node.hostname.as_str())
        .filter(|host| hosts[..] == [*host])
    {
        return Some(format!(
            "{host} has become a new node, and netd cannot tell whether {name}.{slot} has found its former data in {volume}; if it has: netctl volume use {volume} {host}"
        ));
    }
    // Only the operator knows which of several copies counts.
    let (host, hosts) = (if let [only] = hosts[..] { only } else { "NODE" }, hosts.join(" and "));
    let more = match notices.len() {
        1 => String::new(),
        count => format!(" (and {} more)", count - 1),
    };
    Some(format!(
        "{name}.{slot} has left its volume {volume} behind on {hosts}{more}; to return to it: netctl volume use {volume} {host}; \
         to give it up: netctl volume rm {volume} --node {host}"
    ))
}

/// The register's volumes, with those of their users that still mount them.
pub fn recorded(intent: &Intent) -> Vec<RecordedCopy> {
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
        all.extend(record.copies.iter().map(|(node, copy)| RecordedCopy {
            name: volume.clone(),
            node: *node,
            hostname: hostname(intent, *node, copy).to_owned(),
            state: copy.state,
            services: living(&copy.users),
            left_by: living(&copy.left_by),
        }));
    }
    all
}
