//! Applies an update from a Docker client to a stored service by a three-way merge.
//!
//! The client sends a whole specification, but Swarm's form cannot express all of netd's settings. Replacing the
//! stored specification would lose those, so only the client's differences are applied.

use std::collections::{BTreeMap, BTreeSet};

use model::{PortSpec, PublishAddress, ServiceSpec, spec::PortList};
use serde_json::{Value, json};

use super::convert::{is_implicit, port_identity};
use crate::{Error, Result};

/// Returns `stored` with the changes that lead from `shown` to `wanted`.
///
/// `shown` is the base of the merge: `stored`, converted to Swarm's form and back.
pub(super) fn merge(stored: &ServiceSpec, shown: &ServiceSpec, wanted: &ServiceSpec) -> Result<ServiceSpec> {
    let mut merged = json!(stored);
    apply_difference(&mut merged, &json!(shown), &json!(wanted));
    let mut spec: ServiceSpec =
        model::keeping_unknown_keys(|| serde_json::from_value(merged)).map_err(Error::invalid_argument)?;

    if wanted.run().no_healthcheck {
        spec.health = None;
    }

    // A changed list was replaced as a whole. Restore the parts that the client could not see: the ports' addresses,
    // the implicit network, and some security options.
    if PortList::of(shown) != PortList::of(wanted) {
        on_same_addresses(&PortList::of(wanted), stored).store(&mut spec);
    }
    if shown.networks != wanted.networks && stored.networks.len() > 1 {
        spec.networks
            .extend(stored.networks.iter().find(|name| is_implicit(name)).cloned());
    }
    if shown.run().security_options != wanted.run().security_options {
        let hidden = stored
            .run()
            .security_options
            .iter()
            .filter(|option| !shown.run().security_options.contains(option));
        // They go first, since Docker takes the last option of a kind.
        spec.run_mut().security_options.splice(..0, hidden.cloned());
    }

    spec.aliases.retain(|network, _| spec.networks.contains(network));
    spec.literal_aliases
        .retain(|network, _| spec.networks.contains(network));
    Ok(spec)
}

/// Changes `target` wherever `wanted` differs from `shown`. Merges objects by key, and replaces any other value.
fn apply_difference(target: &mut Value, shown: &Value, wanted: &Value) {
    match (target, shown, wanted) {
        _ if shown == wanted => {}
        (Value::Object(fields), Value::Object(before), Value::Object(after)) => {
            for key in BTreeSet::from_iter(before.keys().chain(after.keys())) {
                apply_difference(fields.entry(key).or_insert(Value::Null), &shown[key], &wanted[key]);
            }
            fields.retain(|_, value| !value.is_null());
        }
        (target, ..) => target.clone_from(wanted),
    }
}

/// Binds the `wanted` ports to their stored addresses. A port that netctl has restricted must not open on all
/// addresses.
fn on_same_addresses(wanted: &PortList, stored: &ServiceSpec) -> PortList {
    let mut bound: BTreeMap<_, Vec<PublishAddress>> = BTreeMap::new();
    // A port whose published number changes is recognised by its target. A label speaks for its own ports.
    let bound_by_flag = netd_deployments::guards::port_addresses::bound_without_label(stored);
    let mut renumbered: BTreeMap<_, Vec<PublishAddress>> = BTreeMap::new();
    let remaining = BTreeSet::from_iter(wanted.expanded().map(|port| port_identity(&port)));
    for old in PortList::of(stored).expanded() {
        bound.entry(port_identity(&old)).or_default().push(old.on);
        if !remaining.contains(&port_identity(&old)) && bound_by_flag.contains(&old) {
            let addresses = renumbered.entry((old.target, old.proto)).or_default();
            if !addresses.contains(&old.on) {
                addresses.push(old.on);
            }
        }
    }

    let mut ports = Vec::new();
    for port in wanted.expanded() {
        match bound
            .get(&port_identity(&port))
            .or(renumbered.get(&(port.target, port.proto)))
        {
            Some(addresses) => ports.extend(addresses.iter().map(|on| PortSpec { on: *on, ..port })),
            None => ports.push(port),
        }
    }
    ports.into()
}
