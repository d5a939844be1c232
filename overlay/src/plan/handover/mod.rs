//! Keeps a plan from undoing the changes that a task has made to its own network namespace.
//!
//! The kernel does not show whether a missing route was never written, or was deleted as a kill switch. So netd keeps a
//! [`Handover`] for each namespace that its task may change: the record of what it has written there. With that record
//! a plan is a three-way merge. It adds what is newly wanted, and removes what netd has written and no longer wants.
//! Every other difference is the task's.
//!
//! `record` updates the record from a reading. `way_out` judges the task's own routing, and `kill_switch` keeps the
//! routes of netd from letting packets past it. This file filters the plan's steps.
//!
//! A namespace without a record is *adopted*: a missing default route counts as deleted by the task, and every other
//! missing object as new. What the task has deleted stays away also on a new veth.
//!
//! The gateway's neighbour entry is always repaired. Its absence shows that the interface was down, which has flushed
//! the routes to the subnets.
//!
//! `kernel/src/fabric/veth_deletions.rs` tells whether the host or the task has deleted a veth. If netd has not seen
//! the deletion, it blames the task, unless that is a process which has not asked for `NET_ADMIN`. It never blames the
//! task if the tunnel device has gone too, or the data path has changed.

mod kill_switch;
mod record;
#[cfg(test)]
mod tests;
mod way_out;

use std::{collections::BTreeSet, net::IpAddr, path::Path};

use record::{present_objects, wanted_objects};

use super::{Planner, Stage};
use crate::{
    handover::{Handover, Interface, ObjectKey},
    objects::{Ns, ObservedNamespace, RouteKey, WantedNamespace},
    step::{LinkUpdate, OverlayStep},
};

impl Planner<'_> {
    /// Copies the records into the plan, with the changes that the tasks have made since. Runs before any planning.
    pub(super) fn read_handovers(&mut self) {
        for (path, last) in &self.wanted.handovers {
            if let Some(current) = last.after_reading(path, self.wanted, self.observed) {
                self.plan.handovers.insert(path.clone(), current);
            }
        }
    }

    /// Whether the far end of a veth belongs to its task, so that only the near end may be repaired.
    pub(super) fn is_handed_over(&self, ns: &Ns, interface: &str) -> bool {
        let Ns::Task(path) = ns else { return false };
        let record = self.plan.handovers.get(path);
        record.is_some_and(|record| record.interfaces.contains_key(interface))
    }

    /// Plans the objects in a task's namespace. If the task may change them, also updates its record.
    pub(super) fn plan_task(&mut self, path: &Path, wanted: &WantedNamespace, observed: &ObservedNamespace) {
        let ns = Ns::Task(path.to_owned());
        let Some(mut record) = self.plan.handovers.remove(path) else {
            return self.plan_namespace(&ns, wanted, observed);
        };

        let adapted = kill_switch::adapt_to_task(&mut record, wanted, observed);
        let wanted = &adapted.wanted;
        let first_step = self.staged.len();
        self.plan_namespace(&ns, wanted, observed);

        let still_wanted = wanted_objects(wanted);
        let merge = Merge {
            record: &record,
            wanted,
            still_wanted: &still_wanted,
            observed,
            bypasses: &adapted.bypasses,
        };
        let mut steps = self.staged.split_off(first_step);
        steps.retain(|(_, step)| merge.allows(step));

        record.written.extend(present_objects(observed));
        for (_, step) in &steps {
            record.note_write(step);
        }
        record.written.retain(|object, _| still_wanted.contains(object));
        record.removed.retain(|object| still_wanted.contains(object));
        self.staged.extend(steps);

        for key in adapted.bypasses {
            // The route returns when the task opens its kill switch, so its absence must not count as a removal.
            record.written.remove(&ObjectKey::route(&key));
            if let Some(route) = observed.routes.get(&key).cloned() {
                let ns = ns.clone();
                self.push(Stage::RemoveBlocking, OverlayStep::DeleteRoute { ns, key, route });
            }
        }

        self.hand_over_interfaces(&ns, &mut record, wanted, observed);
        self.plan.handovers.insert(path.to_owned(), record);
    }

    /// Records the interfaces that the plan sets up, and passes a new MTU or device group on to the others.
    fn hand_over_interfaces(
        &mut self,
        ns: &Ns,
        record: &mut Handover,
        wanted: &WantedNamespace,
        observed: &ObservedNamespace,
    ) {
        for (name, link) in &wanted.links {
            let device = (ns.clone(), name.clone());
            let is_set_up = !self.blocked.contains(&device) && !self.unreadable.contains(&device);
            if is_set_up && !record.interfaces.contains_key(name) {
                record
                    .interfaces
                    .insert(name.clone(), Interface::new(link, self.wanted));
            }
            let Some(interface) = record.interfaces.get_mut(name) else {
                continue;
            };

            let last_mtu = std::mem::replace(&mut interface.mtu, link.mtu);
            let was_grouped = std::mem::replace(&mut interface.is_grouped, link.is_grouped);
            let Some((name, device)) = observed.find_interface(name, link) else {
                continue;
            };

            // An MTU that the task has chosen stays, unless it no longer fits.
            let needs_mtu = last_mtu != link.mtu && (device.mtu == last_mtu || device.mtu > link.mtu);
            let change = LinkUpdate {
                mtu: needs_mtu.then_some(link.mtu),
                is_grouped: (was_grouped != link.is_grouped).then_some(link.is_grouped),
                ..LinkUpdate::default()
            };
            if change != LinkUpdate::default() {
                let step = OverlayStep::ChangeLink {
                    ns: ns.clone(),
                    name: name.clone(),
                    change,
                };
                self.push(Stage::Tasks, step);
            }
        }
    }
}

/// What netd has written to a namespace, what it wants there, and what it has found.
struct Merge<'a> {
    record: &'a Handover,
    wanted: &'a WantedNamespace,
    still_wanted: &'a BTreeSet<ObjectKey>,
    observed: &'a ObservedNamespace,
    bypasses: &'a BTreeSet<RouteKey>,
}

impl Merge<'_> {
    /// Whether a step leaves the task's changes intact.
    fn allows(&self, step: &OverlayStep) -> bool {
        let Some(object) = ObjectKey::of_step(step) else {
            return true;
        };
        let was_written = self.record.written.contains_key(&object);
        let was_removed = self.record.removed.contains(&object);

        match step {
            OverlayStep::SetSysctl { .. } => !was_written,
            OverlayStep::AddAddress { .. } | OverlayStep::AddRule { .. } => !was_removed,
            // A neighbour entry directs no packet. It only stands in for the gateway's answer, so it is repaired.
            OverlayStep::SetNeighbour { link, address, .. } => self.has_family(link, *address),
            OverlayStep::AddRoute { key, route, .. } => {
                let mut foreign_routes = self.observed.foreign_routes.iter();
                let is_taken = foreign_routes.any(|other| other.key == *key && other.metric == route.metric(key));
                let is_possible = !is_taken && self.has_family(&route.link, key.to.addr());
                is_possible && !was_removed && !self.bypasses.contains(key)
            }
            // The key of a rule omits some details, so its successor may have the same one.
            OverlayStep::DeleteRule { .. } => was_written,
            // The rest are deletions. A script that copies routes into its own table copies netd's mark too.
            _ => was_written && !self.still_wanted.contains(&object),
        }
    }

    /// Whether the task has left `link` all its addresses of one family. The kernel refuses routes otherwise.
    fn has_family(&self, link: &str, family_of: IpAddr) -> bool {
        !self.wanted.addresses.iter().any(|(device, net)| {
            device == link
                && net.addr().is_ipv4() == family_of.is_ipv4()
                && self.record.removed.contains(&ObjectKey::address(link, *net))
        })
    }
}
