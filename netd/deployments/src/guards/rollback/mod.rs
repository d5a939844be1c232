//! Plans an automatic rollback, which restores how a service's tasks run and loosens nothing.
//!
//! `failed` is the specification whose update has failed, and `previous` the one before it. The result, `restored`,
//! begins as `previous`, and is narrowed until it admits only what both admit.
//!
//! If the update has changed a guard by its label, `restored` gets a label that describes what it keeps. The next
//! deployment of either file then changes that label, and so takes effect in full.
//!
//! The leader computes `restored`, and proposes it in `Command::RollBackTo`. If the state machine computed it, no later
//! release could keep a further guard without changing how old logs replay. The state machine refuses the command if
//! the service has changed meanwhile, or if another service has taken one of its routes. The leader then plans again.

mod network_policy;
mod routes;

use std::collections::BTreeSet;

use model::{
    Intent, Name, PublishMode, ServiceSpec,
    egress::{self, gateway_of},
    link_local,
    spec::PortList,
};

use crate::guards::{
    added_guards, allow_list,
    labels::{self, label_value, set_label},
    port_addresses, ports, with_service,
};

/// Where a failed update returns to.
#[derive(Debug)]
pub struct Rollback {
    pub spec: ServiceSpec,
    /// Names each guard that the previous specification lacks.
    pub kept: Vec<String>,
}

/// The previous tasks cannot run with these guards, so the update must pause instead.
#[derive(Debug)]
pub struct WouldLoosen(pub Vec<String>);

/// Plans the rollback of the service `name`, which has the specification `failed` in `intent`.
pub fn plan(
    intent: &Intent,
    name: &Name,
    failed: &ServiceSpec,
    previous: &ServiceSpec,
) -> Result<Rollback, WouldLoosen> {
    let mut restored = previous.clone();
    keep_allow_list(&mut restored, failed);
    keep_closed_ports(&mut restored, failed);
    keep_disabled_options(&mut restored, failed);
    keep_way_out(intent, &mut restored, failed);
    network_policy::keep_guards(intent, name, &mut restored, failed);
    let moved_routes = routes::keep_guards(intent, name, &mut restored, failed)?;

    let after = with_service(intent, name, &restored);
    let beyond_previous = added_guards(&with_service(intent, name, previous), &after);
    let mut kept = Vec::from_iter(beyond_previous.iter().map(ToString::to_string));

    // No guard of netd holds for tasks in the network namespace of their host, or of another service.
    if shares_namespace(previous) && !shares_namespace(failed) {
        let places = PortList::of(failed);
        let bound = places.places().filter(|place| place.on != model::PublishAddress::All);
        kept.extend(bound.map(|place| format!("the binding of {name} to {place}")));
        if !kept.is_empty() {
            return Err(WouldLoosen(kept));
        }
    }

    // If the guards are all that has changed about the tasks, a rollback would roll the failing tasks out.
    if previous.replaces(&restored) && !failed.replaces(&restored) {
        return Err(WouldLoosen(kept));
    }

    kept.extend(moved_routes);
    kept.dedup();
    Ok(Rollback { spec: restored, kept })
}

fn shares_namespace(spec: &ServiceSpec) -> bool {
    spec.run().host_network || spec.joins.network.is_some()
}

/// Gives the label `key` this value, if the failed update has changed that label. Otherwise a flag has set the guard,
/// and a deployment with the unchanged label must not undo that.
fn relabel(restored: &mut ServiceSpec, failed: &ServiceSpec, key: &str, value: &str) {
    if label_value(restored, key) != label_value(failed, key) {
        set_label(restored, key, Some(value));
    }
}

/// Narrows the allow list of `restored` to the clients that `failed` admits too.
pub fn keep_allow_list(restored: &mut ServiceSpec, failed: &ServiceSpec) {
    let common = allow_list::intersect(&restored.allow_from, &failed.allow_from);
    if common == restored.allow_from {
        return;
    }

    // A list that a flag has set, even in part, must not come to look like one that a file may lift.
    let is_from_labels = [&*restored, failed]
        .iter()
        .all(|spec| spec.allow_from.is_empty() || labels::has_labelled_allow_list(spec));
    if is_from_labels {
        relabel(restored, failed, labels::ALLOW_FROM, &allow_list::format(&common));
    }
    restored.allow_from = common;
}

/// Narrows the ports of `restored` to those that `newer` publishes too, and its label for their addresses with them.
pub fn keep_closed_ports(restored: &mut ServiceSpec, newer: &ServiceSpec) {
    if ports::places_beyond(restored, newer).is_empty() {
        return;
    }

    let had_host_port = has_host_port(restored);
    ports::intersect(restored, newer).store(restored);
    port_addresses::relabel(restored, newer);

    // A port of mode host rules out some orders of updates.
    if has_host_port(restored) && !had_host_port {
        restored.update.order = newer.update.order;
        restored.rollback.order = newer.rollback.order;
        restored.move_order = newer.move_order;
    }
}

fn has_host_port(spec: &ServiceSpec) -> bool {
    PortList::of(spec).places().any(|place| place.mode == PublishMode::Host)
}

fn keep_disabled_options(restored: &mut ServiceSpec, failed: &ServiceSpec) {
    restored.attachable &= failed.attachable;
    if restored.gateway && !failed.gateway {
        restored.gateway = false;
        relabel(restored, failed, "netd.gateway", "false");
    }
    if restored.read_metrics && !failed.read_metrics {
        restored.read_metrics = false;
        relabel(restored, failed, "netd.read-metrics", "false");
    }

    let [previous, newer] = [&*restored, failed].map(|spec| BTreeSet::from_iter(link_local::opened(spec)));
    let common = &previous & &newer;
    if common != previous {
        let addresses = Vec::from_iter(common.iter().map(ToString::to_string)).join(",");
        let value = if common.is_empty() { "none" } else { &addresses };
        relabel(restored, failed, "netd.allow-link-local", value);
        link_local::set(restored, &common);
    }
}

/// Keeps the newer `--egress`, if there is one.
fn keep_way_out(intent: &Intent, restored: &mut ServiceSpec, failed: &ServiceSpec) {
    if failed.egress.is_none() || failed.egress == restored.egress {
        return;
    }
    let mut networks = restored
        .networks
        .iter()
        .filter_map(|network| intent.networks.get(network));
    let had_no_way_out = restored.egress.is_none() && networks.all(|network| network.internal);
    if had_no_way_out {
        return;
    }

    restored.egress.clone_from(&failed.egress);
    set_label(restored, egress::LABEL, label_value(failed, egress::LABEL));

    // The update may have joined a network to reach its gateway.
    if let Some(gateway) = gateway_of(failed).and_then(|gateway| intent.services.get(gateway))
        && egress::check_pair(restored, &gateway.spec) == Err(egress::UnfitGateway::NoSharedNetwork)
    {
        let shared = failed
            .networks
            .iter()
            .find(|network| gateway.spec.networks.contains(network));
        restored.networks.extend(shared.cloned());
    }
}
