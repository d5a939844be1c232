//! Follows a change of some services in what the packet rules need, without lowering the other services again.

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
            has_custom_timeouts: self.has_custom_timeouts,
            problems: self.problems.clone(),
        }
    }

    /// Replaces some services in an outline. Returns `None` if they and the others may depend on each other.
    pub fn replace(mut self, before: &Lowered, after: &Lowered) -> Option<Lowered> {
        let is_plain = |part: &Lowered| part.problems.is_empty() && !part.has_custom_timeouts;
        if ![&self, before, after].into_iter().all(is_plain) {
            return None;
        }
        let numbers = BTreeSet::from_iter(after.published.keys().map(|key| (key.proto, key.port)));
        let mut namesakes = self
            .published
            .keys()
            .filter(|key| numbers.contains(&(key.proto, key.port)));
        if namesakes.any(|key| !before.published.contains_key(key)) {
            return None;
        }
        let none = Sandbox::default();
        for vni in BTreeSet::from_iter(before.networks.keys().chain(after.networks.keys())) {
            let [old, new] = [before, after].map(|part| part.networks.get(vni).unwrap_or(&none));
            self.networks.get_mut(vni)?.replace(old, &new.outline())?;
        }
        replace_entries(&mut self.published, &before.published, &after.published)?;
        replace_entries(&mut self.targets, &before.targets, &after.targets)?;
        replace_entries(&mut self.target_ranges, &before.target_ranges, &after.target_ranges)?;
        self.ranges = &(&self.ranges - &before.ranges) | &after.ranges;
        Some(self)
    }
}

impl Sandbox {
    fn outline(&self) -> Sandbox {
        let empty = |service: &IpvsService| IpvsService {
            dests: BTreeMap::new(),
            ..*service
        };
        Sandbox {
            table: IpvsTable {
                services: self
                    .table
                    .services
                    .iter()
                    .map(|(key, service)| (*key, empty(service)))
                    .collect(),
                ..self.table
            },
            vips: self.vips.clone(),
            near: self.near.clone(),
            sctp_vips: self.sctp_vips.clone(),
        }
    }

    /// Also fails for the last service, which takes the sandbox's timeouts with it.
    fn replace(&mut self, before: &Sandbox, after: &Sandbox) -> Option<()> {
        replace_entries(&mut self.table.services, &before.table.services, &after.table.services)?;
        replace_entries(&mut self.vips, &before.vips, &after.vips)?;
        replace_entries(&mut self.near, &before.near, &after.near)?;
        self.sctp_vips = &(&self.sctp_vips - &before.sctp_vips) | &after.sctp_vips;
        (!self.table.services.is_empty()).then_some(())
    }
}

/// Fails if another service has one of the new keys.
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
