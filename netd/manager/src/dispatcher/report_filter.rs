//! Keeps a confined worker's reports to the slots that it holds or has held.
//!
//! The log forgets where a slot was. So every manager notes that by itself, for the day that it leads.

use std::collections::{BTreeMap, BTreeSet};

use cluster::placement::slots;
use model::{
    EndpointId, Intent, Map, Name, NodeId,
    intent::{Placed, SlotSet},
};
use netd_rpc::message::NodeReport;
use serde::{Deserialize, Serialize};

/// The slots of a service that each node has ever held.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct ServiceSlots {
    /// Tells the service from an earlier one of its name.
    index: u32,
    held: Placed,
    /// Additional slots of updates. Only their tasks stand in for others.
    surge: SlotSet,
}

pub(crate) type HeldSlots = Map<Name, ServiceSlots>;

#[derive(Default)]
pub(super) struct ReportFilter {
    seen: Intent,
    pub(super) slots: HeldSlots,
    /// The reports that lost a part. A node may know a placement before a new leader does, and repeats no report.
    cut: BTreeMap<NodeId, NodeReport>,
}

impl ReportFilter {
    pub(super) fn new(mut slots: HeldSlots, intent: &Intent) -> ReportFilter {
        let removed = slots
            .keys()
            .filter(|name| intent.revision > 0 && !intent.services.contains_key(*name));
        for name in Vec::from_iter(removed.cloned()) {
            slots.remove(&name);
        }
        let mut filter = ReportFilter {
            slots,
            ..ReportFilter::default()
        };
        filter.follow(intent);
        filter
    }

    /// Notes new placements. Returns the reports of which more may count now.
    pub(super) fn follow(&mut self, intent: &Intent) -> Vec<(NodeId, NodeReport)> {
        if intent.revision <= self.seen.revision {
            return Vec::new();
        }
        let before = std::mem::replace(&mut self.seen, intent.clone());
        let services = before.services.diff(&intent.services).map(|(name, _, _)| name);
        let placed = before.placements.diff(&intent.placements).map(|(name, _, _)| name);
        let mut gainers = BTreeSet::new();
        for name in BTreeSet::from_iter(services.chain(placed)) {
            self.note(intent, name, &mut gainers);
        }
        self.cut.retain(|node, _| intent.nodes.contains_key(node));
        let again = gainers.into_iter().filter_map(|node| {
            let report = self.cut.remove(&node)?;
            Some((node, self.admit(node, report)))
        });
        again.collect()
    }

    fn note(&mut self, intent: &Intent, name: &Name, gainers: &mut BTreeSet<NodeId>) {
        let Some(service) = intent.services.get(name) else {
            self.slots.remove(name);
            return;
        };
        let known = self.slots.or_default(name.clone());
        if known.index != service.index {
            *known = ServiceSlots {
                index: service.index,
                ..ServiceSlots::default()
            };
        }
        known.held.retain(|node, _| intent.nodes.contains_key(node));
        if let Some(rollout) = &service.rollout {
            known.surge = slots::union(&known.surge, &rollout.surge);
        }
        let placed = intent.placements.get(name).into_iter().chain(intent.leaving.get(name));
        let ended = intent.jobs.get(name).into_iter().flat_map(|job| &job.ran_on);
        for (node, now) in placed.flatten().chain(ended) {
            let held = known.held.entry(*node).or_default();
            let all = slots::union(held, now);
            if all != *held {
                *held = all;
                gainers.insert(*node);
            }
        }
    }

    /// The part of a report that counts.
    pub(super) fn admit(&mut self, node: NodeId, mut report: NodeReport) -> NodeReport {
        self.cut.remove(&node);
        if !self.seen.is_confined(node) {
            return report;
        }
        if !report
            .tasks
            .keys()
            .chain(report.past.keys())
            .all(|id| self.has_held(node, id))
        {
            self.cut.insert(node, report.clone());
            report.tasks.retain(|id, _| self.has_held(node, id));
            report.past.retain(|id, _| self.has_held(node, id));
        }
        let past = report
            .past
            .iter_mut()
            .flat_map(|(id, ends)| ends.iter_mut().map(move |end| (id, end)));
        for (id, status) in report.tasks.iter_mut().chain(past) {
            if let Some(run) = &mut status.run {
                run.stands_for
                    .take_if(|_| !self.find(id).is_some_and(|(known, slot)| known.surge.contains(slot)));
            }
        }
        report
    }

    fn has_held(&self, node: NodeId, task: &EndpointId) -> bool {
        self.find(task)
            .is_some_and(|(known, slot)| known.held.get(&node).is_some_and(|held| held.contains(slot)))
    }

    fn find(&self, task: &EndpointId) -> Option<(&ServiceSlots, u32)> {
        let (name, slot) = task.slot()?;
        Some((self.slots.get(&name)?, slot))
    }
}

#[cfg(test)]
mod tests {
    use cluster::testing::example_intent;

    use super::*;

    #[test]
    fn a_confined_worker_reports_on_the_slots_that_it_has_held() {
        let worker = NodeId(2);
        let web: Name = "web".parse().unwrap();
        let report = |slots: &[u32]| NodeReport {
            past: slots
                .iter()
                .map(|slot| (EndpointId::task(&web, *slot), Vec::new()))
                .collect(),
            ..NodeReport::default()
        };
        let all = || report(&[1, 2, 3]);
        let mut intent = example_intent();
        let mut record = model::intent::ObjectRecord::default();
        record
            .annotations
            .insert(model::Intent::CONFINES_WORKERS.into(), "true".into());
        intent
            .records
            .insert(model::intent::ObjectKey::Cluster.to_string(), record);
        let mut filter = ReportFilter::new(HeldSlots::default(), &intent);
        assert_eq!(filter.admit(NodeId(1), all()), all());
        assert_eq!(filter.admit(worker, all()), report(&[3]));

        intent.revision += 1;
        intent
            .placements
            .insert(web.clone(), Placed::from([(worker, SlotSet::from_iter([2]))]).into());
        assert_eq!(filter.follow(&intent), [(worker, report(&[2, 3]))]);
        let mut restarted = ReportFilter::new(filter.slots, &intent);
        assert_eq!(restarted.admit(worker, all()), report(&[2, 3]));

        intent.revision += 1;
        intent.services.get_mut(&web).unwrap().index += 1;
        assert_eq!(restarted.follow(&intent), [(worker, report(&[2]))]);
    }
}
