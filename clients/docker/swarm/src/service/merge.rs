//! Applies a client's edit to netd's specification, and leaves alone whatever the client cannot see.

use std::collections::{BTreeMap, BTreeSet};

use model::{PortSpec, PublishAddress, ServiceSpec, spec::PortList};
use serde_json::{Value, json};

use super::convert::{is_implicit, port_identity};
use crate::{Error, Result};

/// Changes `stored` where `wanted` differs from `shown`, which is `stored` after a trip through Swarm's form.
pub(super) fn merge(stored: &ServiceSpec, shown: &ServiceSpec, wanted: &ServiceSpec) -> Result<ServiceSpec> {
    let mut merged = json!(stored);
    edit(&mut merged, &json!(shown), &json!(wanted));
    let mut spec: ServiceSpec =
        model::keeping_unknown_keys(|| serde_json::from_value(merged)).map_err(Error::invalid_argument)?;
    if wanted.run().no_healthcheck {
        spec.health = None;
    }
    if PortList::of(shown) != PortList::of(wanted) {
        on_same_addresses(&PortList::of(wanted), &PortList::of(stored)).store(&mut spec);
    }
    if shown.networks != wanted.networks && stored.networks.len() > 1 {
        spec.networks
            .extend(stored.networks.iter().find(|name| is_implicit(name)).cloned());
    }
    if shown.run().security_options != wanted.run().security_options {
        let unseen = stored
            .run()
            .security_options
            .iter()
            .filter(|option| !shown.run().security_options.contains(option));
        // First, since Docker takes the last option of a kind.
        spec.run_mut().security_options.splice(..0, unseen.cloned());
    }
    spec.aliases.retain(|network, _| spec.networks.contains(network));
    spec.fields
        .literal_aliases
        .retain(|network, _| spec.networks.contains(network));
    Ok(spec)
}

fn edit(target: &mut Value, shown: &Value, wanted: &Value) {
    match (target, shown, wanted) {
        _ if shown == wanted => {}
        (Value::Object(fields), Value::Object(before), Value::Object(after)) => {
            for key in BTreeSet::from_iter(before.keys().chain(after.keys())) {
                edit(fields.entry(key).or_insert(Value::Null), &shown[key], &wanted[key]);
            }
            fields.retain(|_, value| !value.is_null());
        }
        (target, ..) => target.clone_from(wanted),
    }
}

/// A port that netctl has bound to some addresses must not open on all.
fn on_same_addresses(wanted: &PortList, stored: &PortList) -> PortList {
    let mut bound: BTreeMap<_, Vec<PublishAddress>> = BTreeMap::new();
    for old in stored.expanded() {
        bound.entry(port_identity(&old)).or_default().push(old.on);
    }
    let mut ports = Vec::new();
    for port in wanted.expanded() {
        match bound.get(&port_identity(&port)) {
            Some(addresses) => ports.extend(addresses.iter().map(|on| PortSpec { on: *on, ..port })),
            None => ports.push(port),
        }
    }
    ports.into()
}
