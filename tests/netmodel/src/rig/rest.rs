//! Finds out whether a cluster is at rest, and where netd has put things.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab};

use super::agents::Agents;
use super::api::{self, FloatingAddress, ServiceView, Status};
use super::{MANAGER, host, machines};
use crate::spec::{Addresses, Cluster, Model, Node, Place, Placement, ServiceId, Task, TaskId};

/// Fails with the first reason why the cluster is not yet as the user has asked.
pub(super) fn read_placement(lab: &Lab, agents: &Agents, cluster: &Cluster) -> Result<Placement> {
    // This check comes first, because it costs netd nothing.
    check_programs(agents, cluster)?;

    let (placement, revision) = read_view(host(lab, MANAGER), cluster, 0)?;
    for node in Node::ALL.into_iter().filter(|node| *node != MANAGER) {
        let (seen, _) = read_view(host(lab, node), cluster, revision)?;
        ensure!(seen == placement, "{node} sees {seen:?}, and {MANAGER} {placement:?}");
    }

    check_addresses(agents, &placement)?;

    let model = Model {
        cluster: cluster.clone(),
        placement,
        ..Model::default()
    };
    for (address, holder) in &model.placement.holders {
        let lasting = model.lasting_holders(*address);
        ensure!(
            lasting.contains(holder),
            "{holder} still holds {address} without a task for it"
        );
    }
    Ok(model.placement)
}

/// Adds the tasks of the new service `id` to the placement of `model`. Fails until the manager sees them ready.
pub(super) fn read_new_service(lab: &Lab, agents: &Agents, model: &mut Model, id: ServiceId) -> Result<()> {
    let status: Status = api::get(host(lab, MANAGER), "/v1/status")?;
    let view = status.services.iter().find(|view| view.name == id.to_string());
    let view = view.with_context(|| format!("{MANAGER} does not see {id}"))?;
    add_service(&mut model.placement, &model.cluster, id, view)?;

    for (task, _) in model.placement.tasks_of(id) {
        ensure!(agents.at(Place::Task(task)).is_some(), "{task} has no agent");
    }
    Ok(())
}

/// Checks that each machine has its agent, and that each service runs its present program as often as it should.
fn check_programs(agents: &Agents, cluster: &Cluster) -> Result<()> {
    for (place, _) in machines::places() {
        ensure!(agents.at(place).is_some(), "{place} has no agent");
    }

    let mut running: BTreeMap<ServiceId, u8> = BTreeMap::new();
    for (_, agent) in agents.living() {
        let Place::Task(task) = agent.place else { continue };
        let service = cluster.services.get(&task.service);
        let is_current = service.is_some_and(|service| {
            // A rollback may return to a gateway's program without its rights.
            service.listeners == agent.hello.listeners && (agent.hello.gateway || !service.gateway)
        });
        ensure!(is_current, "{task} still runs a former program");
        *running.entry(task.service).or_default() += 1;
    }

    for (id, service) in &cluster.services {
        let running = running.get(id).copied().unwrap_or_default();
        ensure!(running == service.replicas, "{id} has {running} tasks");
    }
    Ok(())
}

/// Checks that the tasks have the addresses that netd's API names.
fn check_addresses(agents: &Agents, placement: &Placement) -> Result<()> {
    for (_, agent) in agents.living() {
        let Place::Task(id) = agent.place else { continue };
        let task = placement
            .tasks
            .get(&id)
            .with_context(|| format!("{id} is no backend"))?;
        let named = BTreeSet::from_iter(task.addresses.values().flat_map(Addresses::iter));
        let actual = BTreeSet::from_iter(agent.hello.addresses.iter().copied());
        ensure!(named == actual, "{id} has {actual:?}, and netd names {named:?}");
    }
    Ok(())
}

/// Returns the placement that a node sees, and its revision. Fails if it has not applied `revision`, or has a problem.
fn read_view(host: &Host, cluster: &Cluster, revision: u64) -> Result<(Placement, u64)> {
    let node = host.name();
    let mut status: Status = api::get(host, "/v1/status")?;
    if cluster.has_ban {
        // A node rightly reports a service that its rules for IPv4 close to IPv6.
        status
            .problems
            .retain(|problem| !problem.contains("is closed to IPv6 clients"));
    }

    let revision = revision.max(status.revision);
    ensure!(status.applied >= revision, "{node} has not applied revision {revision}");
    ensure!(status.problems.is_empty(), "status on {node}: {:?}", status.problems);
    ensure!(
        status.services.len() == cluster.services.len(),
        "{node} sees {} services",
        status.services.len()
    );

    let mut placement = Placement::default();
    for id in cluster.services.keys() {
        let view = status.services.iter().find(|view| view.name == id.to_string());
        let view = view.with_context(|| format!("{node} does not see {id}"))?;
        add_service(&mut placement, cluster, *id, view).with_context(|| format!("on {node}"))?;
    }

    if !cluster.floating.is_empty() {
        for floating in api::get::<Vec<FloatingAddress>>(host, "/v1/addresses")? {
            let holder = floating
                .holder
                .with_context(|| format!("{} has no holder", floating.address))?;
            placement
                .holders
                .insert(floating.address, node_named(&holder.hostname)?);
        }
    }
    ensure!(
        placement.holders.keys().eq(&cluster.floating),
        "{node} lacks a floating address"
    );
    Ok((placement, revision))
}

fn add_service(placement: &mut Placement, cluster: &Cluster, id: ServiceId, view: &ServiceView) -> Result<()> {
    let service = &cluster.services[&id];
    if let Some(rollout) = &view.rollout {
        ensure!(
            ["completed", "rollback_completed"].contains(&rollout.state.as_str()),
            "the update of {id} is {}",
            rollout.state
        );
    }

    for &network in &service.networks {
        let vip = view.vips.get(network);
        ensure!(vip.is_none() == service.dnsrr, "{id} has the VIP {vip:?} on {network}");
        if let Some(vip) = vip {
            let addresses = Addresses {
                v4: Some(vip.v4),
                v6: vip.v6,
            };
            placement.vips.insert((id, network), addresses);
        }
    }

    let wanted = usize::from(service.replicas) * service.networks.len();
    ensure!(
        view.backends.len() == wanted,
        "{id} has {} backends",
        view.backends.len()
    );
    for backend in &view.backends {
        ensure!(backend.in_use, "{} is not in use: {:?}", backend.endpoint, backend.why);
        let has_address = |name: &&_| {
            cluster.networks[*name]
                .subnets
                .iter()
                .any(|subnet| subnet.contains(&backend.v4))
        };
        let network = service.networks.iter().find(has_address);
        let network = network.with_context(|| format!("{} is on a former network", backend.endpoint))?;

        let node = node_named(&backend.hostname)?;
        let task = placement.tasks.entry(TaskId {
            service: id,
            slot: backend.slot,
        });
        let task = task.or_insert_with(|| Task {
            node,
            addresses: BTreeMap::new(),
        });
        let addresses = Addresses {
            v4: Some(backend.v4),
            v6: backend.v6,
        };
        task.addresses.insert(network, addresses);
    }
    Ok(())
}

fn node_named(hostname: &str) -> Result<Node> {
    let node = Node::ALL.into_iter().find(|node| node.to_string() == hostname);
    node.with_context(|| format!("{hostname} is no node of the lab"))
}
