//! Moves UDP flows off the backends of IPVS that take no new flows.
//!
//! IPVS forgets all flows of a destination that is removed, without a walk of its table by netd. So in a service for
//! UDP, a destination has weight 0 only for a moment, and then goes.

use std::{collections::BTreeMap, time::Instant};

use mesh::ipvs::{DestKey, IpvsStep, IpvsTable, Sandbox, ServiceKey};

use super::REPLY_GRACE;

/// The destinations of one sandbox that await their removal, with the time at which it is due.
#[derive(Default)]
pub(crate) struct LeavingBackends(BTreeMap<(ServiceKey, DestKey), Instant>);

impl LeavingBackends {
    /// Returns the table to write for `sandbox`, which may have only some of the `installed` services.
    ///
    /// Schedules the removal of the backends that must lose their UDP flows, and leaves out those that are gone already.
    pub(crate) fn plan_table(&mut self, mut sandbox: Sandbox, installed: &IpvsTable, now: Instant) -> IpvsTable {
        let udp_services = sandbox.udp_services();
        let keeps_udp_flows = std::mem::take(&mut sandbox.keeps_udp_flows);
        let mut table = sandbox.table_after(installed);

        let mut leaving = BTreeMap::new();
        for (key, service) in &mut table.services {
            // A draining backend is better than none.
            if !udp_services.contains(key) || !service.has_active_backend() {
                continue;
            }

            service.dests.retain(|dest, value| {
                if value.weight > 0 || keeps_udp_flows.contains(dest) {
                    return true;
                }
                let is_installed = installed
                    .services
                    .get(key)
                    .is_some_and(|old| old.dests.contains_key(dest));
                if is_installed {
                    let due = self.0.get(&(*key, *dest)).copied().unwrap_or(now + REPLY_GRACE);
                    leaving.insert((*key, *dest), due);
                }
                is_installed
            });
        }

        self.0.retain(|(key, _), _| !table.services.contains_key(key));
        self.0.append(&mut leaving);
        table
    }

    /// Removes the destinations that are due from `installed`, and returns the steps that do the same in the kernel.
    pub(crate) fn take_due(&mut self, installed: &mut IpvsTable, now: Instant) -> Vec<IpvsStep> {
        let mut steps = Vec::new();
        self.0.retain(|&(service, dest), due| {
            if *due <= now
                && let Some(old) = installed.services.get_mut(&service)
                && old.dests.remove(&dest).is_some()
            {
                steps.push(IpvsStep::RemoveDest { service, dest });
            }
            *due > now
        });
        steps
    }
}

#[cfg(test)]
mod tests {
    use mesh::ipvs::{Dest, Family, Forward, IpvsService, MARK_BASE, Scheduler, VipMarks};

    use super::*;

    /// A VIP with a service for TCP and one for UDP, whose backends have these weights.
    fn sandbox_with(weights: [u32; 2]) -> Sandbox {
        let dests = (1..).zip(weights).map(|(number, weight)| {
            let key = DestKey {
                address: [10, 0, 1, number].into(),
                port: 0,
            };
            (
                key,
                Dest {
                    weight,
                    forward: Forward::Masquerade,
                },
            )
        });
        let service = IpvsService {
            scheduler: Scheduler::Rr,
            flags: Default::default(),
            timeout: 0,
            dests: dests.collect(),
        };

        let mut sandbox = Sandbox::default();
        for mark in [MARK_BASE + 1, MARK_BASE + 2] {
            sandbox
                .table
                .services
                .insert(ServiceKey::by_mark(mark, Family::V4), service.clone());
        }
        let marks = VipMarks {
            other: Some(MARK_BASE + 1),
            other_udp: Some(MARK_BASE + 2),
            ..VipMarks::default()
        };
        sandbox.vips.insert([10, 0, 0, 1].into(), marks);
        sandbox
    }

    fn count_dests(table: &IpvsTable) -> Vec<usize> {
        table.services.values().map(|service| service.dests.len()).collect()
    }

    #[test]
    fn a_draining_backend_leaves_only_the_udp_service_and_does_not_return_at_a_restart() {
        let now = Instant::now();
        let mut leaving = LeavingBackends::default();
        let mut table = leaving.plan_table(sandbox_with([0, 1]), &sandbox_with([1, 1]).table, now);
        assert_eq!(leaving.take_due(&mut table, now), []);
        assert_eq!(leaving.take_due(&mut table, now + REPLY_GRACE).len(), 1);
        assert_eq!(count_dests(&table), [2, 1]);

        assert_eq!(
            LeavingBackends::default().plan_table(sandbox_with([0, 1]), &table, now),
            table
        );
    }

    #[test]
    fn a_backend_stays_if_it_recovers_or_has_no_successor() {
        for weights in [[1, 1], [0, 0]] {
            let now = Instant::now();
            let mut leaving = LeavingBackends::default();
            let draining = leaving.plan_table(sandbox_with([0, 1]), &sandbox_with([1, 1]).table, now);
            let mut table = leaving.plan_table(sandbox_with(weights), &draining, now);
            assert_eq!(leaving.take_due(&mut table, now + REPLY_GRACE), [], "{weights:?}");
        }
    }
}
