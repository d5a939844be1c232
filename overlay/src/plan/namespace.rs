//! Plans a namespace's sysctls, addresses, neighbours, filters, routes and rules.
//!
//! This runs after [`super::links`] has decided which devices are created or deleted. That decision says which
//! observed objects survive, and on which devices wanted objects can be added.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use ipnet::IpNet;

use super::{Planner, Stage};
use crate::{
    objects::{FilterPosition, Ns, ObservedNamespace, WantedNamespace},
    step::{OverlayStep, device_of_sysctl},
    tc_filter::{Classifier, FilterAction, Match, PROGRAM_HANDLE},
};

impl Planner<'_> {
    /// Plans everything in a namespace except its devices.
    pub(super) fn plan_namespace(&mut self, ns: &Ns, wanted: &WantedNamespace, observed: &ObservedNamespace) {
        let diff = NamespaceDiff {
            ns,
            wanted,
            observed,
            created: device_names_in(ns, &self.created),
            blocked: device_names_in(ns, &self.blocked),
            deleted: device_names_in(ns, &self.deleted),
            unreadable: device_names_in(ns, &self.unreadable),
            mac_changed: device_names_in(ns, &self.mac_changed),
        };

        let steps = &mut self.staged;
        diff.plan_sysctls(steps);
        diff.plan_addresses(steps);
        diff.plan_neighbours(steps);
        diff.plan_fdb(steps);
        let kept_filters = diff.delete_outdated_filters(steps);
        diff.add_missing_filters(&kept_filters, steps);
        diff.plan_routes(steps);
        diff.plan_rules(steps);
    }
}

fn device_names_in(ns: &Ns, devices: &BTreeSet<(Ns, String)>) -> BTreeSet<String> {
    devices
        .range((ns.clone(), String::new())..)
        .take_while(|(device_ns, _)| device_ns == ns)
        .map(|(_, name)| name.clone())
        .collect()
}

type StagedSteps = Vec<(Stage, OverlayStep)>;

/// The wanted and observed state of one namespace. The sets are this namespace's part of those in [`Planner`].
struct NamespaceDiff<'a> {
    ns: &'a Ns,
    wanted: &'a WantedNamespace,
    observed: &'a ObservedNamespace,
    created: BTreeSet<String>,
    blocked: BTreeSet<String>,
    deleted: BTreeSet<String>,
    unreadable: BTreeSet<String>,
    mac_changed: BTreeSet<String>,
}

impl NamespaceDiff<'_> {
    /// Whether the objects observed on a device count. A recreated device starts empty, a deleted one takes its
    /// objects with it, and one that leads to an unreadable namespace is left alone.
    fn keeps_objects(&self, link: &str) -> bool {
        !self.created.contains(link) && !self.deleted.contains(link) && !self.unreadable.contains(link)
    }

    /// The kernel also flushes a device's neighbours when its MAC changes.
    fn keeps_neighbours(&self, link: &str) -> bool {
        self.keeps_objects(link) && !self.mac_changed.contains(link)
    }

    /// Whether the plan may add objects to a device.
    fn is_usable(&self, link: &str) -> bool {
        !self.blocked.contains(link) && !self.unreadable.contains(link)
    }

    fn plan_sysctls(&self, steps: &mut StagedSteps) {
        for (key, sysctl) in &self.wanted.sysctls {
            let mut current = self.observed.sysctls.get(key);
            if let Some(device) = device_of_sysctl(key) {
                // An uplink that was unplugged has no settings to write.
                let exists = self.created.contains(device) || self.observed.links.contains_key(device);
                if !exists || !self.is_usable(device) {
                    continue;
                }
                if !self.keeps_objects(device) {
                    current = None;
                }
            }

            let needs_write = match sysctl.only_from {
                Some(required) => current.is_some_and(|value| value == required),
                None => current.is_none_or(|value| value != sysctl.value),
            };
            if needs_write {
                let step = OverlayStep::SetSysctl {
                    ns: self.ns.clone(),
                    key: key.clone(),
                    value: sysctl.value.to_owned(),
                };
                steps.push((Stage::for_devices_in(self.ns), step));
            }
        }
    }

    fn plan_addresses(&self, steps: &mut StagedSteps) {
        let wanted: BTreeSet<_> = self
            .wanted
            .addresses
            .iter()
            .filter(|(link, _)| self.is_usable(link))
            .collect();
        let observed: BTreeSet<_> = self
            .observed
            .addresses
            .iter()
            .filter(|(link, _)| self.keeps_objects(link))
            .collect();

        for (link, net) in wanted.difference(&observed) {
            let step = OverlayStep::AddAddress {
                ns: self.ns.clone(),
                link: link.clone(),
                net: *net,
            };
            steps.push((Stage::for_routes_in(self.ns), step));
        }
        for (link, net) in observed.difference(&wanted) {
            let step = OverlayStep::DeleteAddress {
                ns: self.ns.clone(),
                link: link.clone(),
                net: *net,
            };
            steps.push((Stage::Remove, step));
        }
    }

    fn plan_neighbours(&self, steps: &mut StagedSteps) {
        for (key @ (link, address), mac) in &self.wanted.neighbours {
            let exists = self.observed.neighbours.get(key) == Some(mac) && self.keeps_neighbours(link);
            if self.is_usable(link) && !exists {
                let step = OverlayStep::SetNeighbour {
                    ns: self.ns.clone(),
                    link: link.clone(),
                    address: *address,
                    mac: *mac,
                };
                steps.push((Stage::for_routes_in(self.ns), step));
            }
        }

        for key @ (link, address) in self.observed.neighbours.keys() {
            let is_wanted = self.wanted.neighbours.contains_key(key) && self.is_usable(link);
            if !is_wanted && self.keeps_neighbours(link) {
                let step = OverlayStep::DeleteNeighbour {
                    ns: self.ns.clone(),
                    link: link.clone(),
                    address: *address,
                };
                steps.push((Stage::Remove, step));
            }
        }
    }

    /// Plans the forwarding database of the VXLAN devices.
    fn plan_fdb(&self, steps: &mut StagedSteps) {
        for ((link, mac), to) in &self.wanted.fdb {
            let exists = self.keeps_objects(link) && self.observed.fdb.contains(&(link.clone(), *mac, *to));
            if self.is_usable(link) && !exists {
                let step = OverlayStep::SetFdb {
                    ns: self.ns.clone(),
                    link: link.clone(),
                    mac: *mac,
                    to: *to,
                };
                steps.push((Stage::for_routes_in(self.ns), step));
            }
        }

        for (link, mac, to) in &self.observed.fdb {
            let is_wanted = self.is_usable(link) && self.wanted.fdb.get(&(link.clone(), *mac)) == Some(to);
            if !is_wanted && self.keeps_objects(link) {
                let step = OverlayStep::DeleteFdb {
                    ns: self.ns.clone(),
                    link: link.clone(),
                    mac: *mac,
                    to: *to,
                };
                steps.push((Stage::Remove, step));
            }
        }
    }

    /// Deletes unwanted, stale and duplicate tc filters. Returns those that stay, each with its device.
    fn delete_outdated_filters(&self, steps: &mut StagedSteps) -> BTreeSet<(&String, &Classifier)> {
        let wanted_by_priority: BTreeMap<_, _> = self
            .wanted
            .classifiers
            .iter()
            .map(|(link, filter)| ((link, filter.hook, filter.priority), filter))
            .collect();

        let mut kept = BTreeSet::new();
        let mut deferred: Vec<&FilterPosition> = Vec::new();
        for (position, filter) in &self.observed.classifiers {
            let link = &position.link;
            if !self.keeps_objects(link) {
                continue;
            }
            if let Some(filter) = filter
                && self.is_filter_current(link, filter)
                && kept.insert((link, filter))
            {
                continue;
            }

            let is_replaceable =
                self.is_usable(link) && position.handle == PROGRAM_HANDLE && filter.as_ref().is_some_and(runs_program);
            match wanted_by_priority.get(&(link, position.hook, position.priority)) {
                // Adding the successor replaces this filter atomically.
                Some(successor) if is_replaceable && runs_program(successor) => {}
                // The filter of an address block must work until its single addresses have their own.
                Some(successor) if filter.is_some_and(|filter| can_share_priority(&filter, successor)) => {
                    deferred.push(position)
                }
                Some(_) => steps.push((Stage::for_devices_in(self.ns), self.delete_filter_step(position))),
                None => deferred.push(position),
            }
        }

        // These filters keep working until the new ones exist. Those of tasks' veths are deleted before the
        // tunnel's, and a final drop-all filter before those that let packets past it.
        deferred.sort_by_key(|position| (&position.link, Reverse(position.priority)));
        for position in deferred {
            steps.push((Stage::Remove, self.delete_filter_step(position)));
        }
        kept
    }

    /// Whether an observed filter is wanted, and will still work after the plan.
    fn is_filter_current(&self, link: &str, filter: &Classifier) -> bool {
        // A redirect filter holds its target's ifindex, which changes when that device is recreated.
        let target_survives = filter.verdict.device().is_none_or(|target| self.keeps_objects(&target));
        self.is_usable(link) && target_survives && self.wanted.classifiers.contains(&(link.to_owned(), *filter))
    }

    fn delete_filter_step(&self, position: &FilterPosition) -> OverlayStep {
        OverlayStep::DeleteClassifier {
            ns: self.ns.clone(),
            position: position.clone(),
        }
    }

    fn add_missing_filters(&self, kept: &BTreeSet<(&String, &Classifier)>, steps: &mut StagedSteps) {
        let stage = Stage::for_devices_in(self.ns);
        let mut with_clsact: BTreeSet<&String> = self
            .observed
            .clsact
            .iter()
            .filter(|link| self.keeps_objects(link))
            .collect();

        // The reverse order installs the final drop-all filter first.
        for (link, filter) in self.wanted.classifiers.iter().rev() {
            let target_is_usable = filter.verdict.device().is_none_or(|target| self.is_usable(&target));
            if !self.is_usable(link) || !target_is_usable {
                continue;
            }

            if with_clsact.insert(link) {
                let step = OverlayStep::AddClsact {
                    ns: self.ns.clone(),
                    link: link.clone(),
                };
                steps.push((stage, step));
            }
            if !kept.contains(&(link, filter)) {
                let step = OverlayStep::AddClassifier {
                    ns: self.ns.clone(),
                    link: link.clone(),
                    classifier: *filter,
                };
                steps.push((stage, step));
            }
        }
    }

    fn plan_routes(&self, steps: &mut StagedSteps) {
        for (key, route) in &self.wanted.routes {
            let current = self.observed.routes.get(key);
            let exists = current == Some(route) && self.keeps_objects(&route.link);
            if self.is_usable(&route.link) && !exists {
                // netd's old route may still use a device that is removed only at the end.
                let replace = current.is_some();
                let step = OverlayStep::AddRoute {
                    ns: self.ns.clone(),
                    key: key.clone(),
                    route: route.clone(),
                    replace,
                };
                steps.push((Stage::for_routes_in(self.ns), step));
            }
        }

        for (key, route) in &self.observed.routes {
            let is_wanted = self
                .wanted
                .routes
                .get(key)
                .is_some_and(|wanted| self.is_usable(&wanted.link));
            if !is_wanted && self.keeps_objects(&route.link) {
                let step = OverlayStep::DeleteRoute {
                    ns: self.ns.clone(),
                    key: key.clone(),
                    route: route.clone(),
                };
                steps.push((Stage::Remove, step));
            }
        }
    }

    fn plan_rules(&self, steps: &mut StagedSteps) {
        for rule in self.wanted.rules.difference(&self.observed.rules) {
            let step = OverlayStep::AddRule {
                ns: self.ns.clone(),
                rule: rule.clone(),
            };
            steps.push((Stage::for_routes_in(self.ns), step));
        }

        // The reverse order deletes a rule before the exceptions that precede it.
        for rule in self.observed.rules.iter().rev() {
            if !self.wanted.rules.contains(rule) {
                let step = OverlayStep::DeleteRule {
                    ns: self.ns.clone(),
                    rule: rule.clone(),
                };
                steps.push((Stage::Remove, step));
            }
        }
    }
}

fn runs_program(filter: &Classifier) -> bool {
    matches!(filter.on, Match::Program { .. })
}

/// Whether both filters pass a node's sources of the same family, so that one priority can hold both.
fn can_share_priority(old: &Classifier, new: &Classifier) -> bool {
    match (passed_source(old), passed_source(new)) {
        (Some(old), Some(new)) => old.addr().is_ipv4() == new.addr().is_ipv4(),
        _ => false,
    }
}

/// The source prefix that a filter passes from one MAC, or `None` for any other kind of filter.
fn passed_source(filter: &Classifier) -> Option<IpNet> {
    match filter.on {
        Match::Frame {
            mac: Some(_), source, ..
        } if filter.verdict == FilterAction::Pass => source,
        _ => None,
    }
}
