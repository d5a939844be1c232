//! Updates the input of the packet rules when a few services change, without lowering all services again.
//!
//! The rules do not depend on backends. So the reconciler keeps an *outline*, a [`Lowered`] without them, and
//! replaces the changed services in it. If that fails, it lowers the whole mesh.

use std::collections::{BTreeMap, BTreeSet};

use super::{IpvsService, IpvsTable, Lowered, Sandbox};

impl Lowered {
    /// A copy without backends.
    pub fn outline(&self) -> Lowered {
        Lowered {
            networks: self
                .networks
                .iter()
                .map(|(vni, sandbox)| (*vni, sandbox.outline()))
                .collect(),
            published: self.published.clone(),
            targets: self.targets.clone(),
            ranges: self.ranges.clone(),
            target_ranges: self.target_ranges.clone(),
            proxy_ports: self.proxy_ports.clone(),
            has_custom_timeouts: self.has_custom_timeouts,
            problems: self.problems.clone(),
        }
    }

    /// Replaces the services of `before` by those of `after` in this outline.
    ///
    /// Returns `None` if these services and the others may depend on each other.
    pub fn replace(mut self, before: &Lowered, after: &Lowered) -> Option<Lowered> {
        // This also checks that the services are independent.
        self = self.replace_targets(before, after)?;

        // Another service with the same port number may conflict on some address.
        let new_ports = BTreeSet::from_iter(after.published.keys().map(|key| (key.proto, key.port)));
        let mut same_port_keys = self
            .published
            .keys()
            .filter(|key| new_ports.contains(&(key.proto, key.port)));
        if same_port_keys.any(|key| !before.published.contains_key(key)) {
            return None;
        }

        let empty = Sandbox::default();
        for vni in BTreeSet::from_iter(before.networks.keys().chain(after.networks.keys())) {
            let old = before.networks.get(vni).unwrap_or(&empty);
            let new = after.networks.get(vni).unwrap_or(&empty);
            self.networks.get_mut(vni)?.replace(old, &new.outline())?;
        }

        replace_entries(&mut self.published, &before.published, &after.published)?;
        replace_entries(&mut self.proxy_ports, &before.proxy_ports, &after.proxy_ports)?;
        self.ranges.retain(|range| !before.ranges.contains(range));
        self.ranges.extend(after.ranges.iter().cloned());
        Some(self)
    }

    /// Replaces only the targets, which is enough if the services
    /// [differ in backends alone](Self::differs_in_backends_alone).
    ///
    /// Returns `None` if these services and the others may depend on each other.
    pub fn replace_targets(mut self, before: &Lowered, after: &Lowered) -> Option<Lowered> {
        // A problem may be a conflict between services, and custom timeouts apply to a whole network.
        let is_independent = |part: &Lowered| part.problems.is_empty() && !part.has_custom_timeouts;
        if ![&self, before, after].into_iter().all(is_independent) {
            return None;
        }

        replace_entries(&mut self.targets, &before.targets, &after.targets)?;
        replace_entries(&mut self.target_ranges, &before.target_ranges, &after.target_ranges)?;
        Some(self)
    }
}

impl Sandbox {
    fn outline(&self) -> Sandbox {
        let without_backends = |service: &IpvsService| IpvsService {
            dests: BTreeMap::new(),
            ..*service
        };
        Sandbox {
            table: IpvsTable {
                services: self
                    .table
                    .services
                    .iter()
                    .map(|(key, service)| (*key, without_backends(service)))
                    .collect(),
                ..self.table
            },
            vips: self.vips.clone(),
            near: self.near.clone(),
            near_ranges: self.near_ranges.clone(),
            keeps_udp_flows: BTreeSet::new(),
            udp_vips: BTreeSet::new(),
            backend_services: BTreeSet::new(),
        }
    }

    /// Replaces services in one network. Returns `None` if a key collides, or if no service remains: the last one
    /// takes the network's timeouts with it.
    fn replace(&mut self, before: &Sandbox, after: &Sandbox) -> Option<()> {
        replace_entries(&mut self.table.services, &before.table.services, &after.table.services)?;
        replace_entries(&mut self.vips, &before.vips, &after.vips)?;
        replace_entries(&mut self.near, &before.near, &after.near)?;
        replace_entries(&mut self.near_ranges, &before.near_ranges, &after.near_ranges)?;
        (!self.table.services.is_empty()).then_some(())
    }
}

/// Replaces the entries `before` by `after` in `all`. Returns `None` if another service has one of the new keys.
fn replace_entries<K: Ord + Clone, V: Clone>(
    all: &mut BTreeMap<K, V>,
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
) -> Option<()> {
    for key in before.keys() {
        all.remove(key);
    }

    let expected = all.len() + after.len();
    all.extend(after.clone());
    (all.len() == expected).then_some(())
}
