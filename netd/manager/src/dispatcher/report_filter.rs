//! Drops what an untrusted worker reports about other nodes' tasks.
//!
//! A *confined* worker may speak only for the slots (service replicas) that it holds or has held. The log records only
//! where a slot is now, so every manager tracks the earlier places by itself, in case it becomes the leader.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use model::{
    EndpointId, Intent, Map, Name, NodeId,
    api::TaskStatus,
    intent::{Placed, SlotSet, slots},
    problem::Subject,
};
use netd_rpc::message::NodeReport;
use netd_util::escape;
use serde::{Deserialize, Serialize};

/// The slots of a service that each node has ever held.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct ServiceSlots {
    /// Tells the service from an earlier one of its name.
    index: u32,
    held: Placed,
    /// The temporary extra slots of rolling updates. Only their tasks may claim to stand in for another slot.
    surge: SlotSet,
}

pub(crate) type HeldSlots = Map<Name, ServiceSlots>;

#[derive(Default)]
pub(super) struct ReportFilter {
    intent: Intent,
    pub(super) slots: HeldSlots,
    /// The originals of the reports from which tasks were dropped. A node may learn of a placement before a new leader
    /// does, and does not repeat its report, so these are filtered again when the node gains slots.
    unfiltered: BTreeMap<NodeId, NodeReport>,
}

impl ReportFilter {
    /// Resumes from the saved `slots`, without the services that have been removed since.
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

    /// Records the placements of a newer intent. Returns the reports that were filtered again as a result.
    pub(super) fn follow(&mut self, intent: &Intent) -> Vec<(NodeId, NodeReport)> {
        if intent.revision <= self.intent.revision {
            return Vec::new();
        }

        let before = std::mem::replace(&mut self.intent, intent.clone());
        let services = before.services.diff(&intent.services).map(|(name, _, _)| name);
        let placed = before.placements.diff(&intent.placements).map(|(name, _, _)| name);
        let mut nodes_with_new_slots = BTreeSet::new();
        for name in BTreeSet::from_iter(services.chain(placed)) {
            self.record_placements(intent, name, &mut nodes_with_new_slots);
        }

        self.unfiltered.retain(|node, _| intent.nodes.contains_key(node));
        let refiltered = nodes_with_new_slots.into_iter().filter_map(|node| {
            let report = self.unfiltered.remove(&node)?;
            Some((node, self.admit(node, report)))
        });
        refiltered.collect()
    }

    fn record_placements(&mut self, intent: &Intent, name: &Name, nodes_with_new_slots: &mut BTreeSet<NodeId>) {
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
        for (node, current) in placed.flatten().chain(ended) {
            let held = known.held.entry(*node).or_default();
            let all = slots::union(held, current);
            if all != *held {
                *held = all;
                nodes_with_new_slots.insert(*node);
            }
        }
    }

    /// Returns the part of a report that the node is entitled to make.
    pub(super) fn admit(&mut self, node: NodeId, mut report: NodeReport) -> NodeReport {
        self.unfiltered.remove(&node);
        if !self.intent.is_confined(node) {
            return report;
        }

        let reported_ids = report.tasks.keys().chain(report.past.keys());
        let foreign = Vec::from_iter(reported_ids.filter(|id| !self.has_held(node, id)).cloned());
        if !foreign.is_empty() {
            self.unfiltered.insert(node, report.clone());
        }
        for id in foreign {
            report.tasks.remove(&id);
            report.past.remove(&id);
        }

        let past = report
            .past
            .iter()
            .flat_map(|(id, ends)| ends.iter().map(move |end| (id, end)));
        let stand_ins = report.tasks.iter().chain(past).filter(|(id, status)| {
            status.run.as_ref().is_some_and(|run| run.stands_for.is_some()) && !self.is_surge(id)
        });
        for id in Vec::from_iter(stand_ins.map(|(id, _)| id.clone())) {
            for run in statuses_mut(&mut report, &id).filter_map(|status| status.run.as_mut()) {
                run.stands_for = None;
            }
        }
        report
    }

    fn is_surge(&self, task: &EndpointId) -> bool {
        self.find(task).is_some_and(|(known, slot)| known.surge.contains(slot))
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

/// The current and the ended tasks of a slot.
fn statuses_mut<'a>(report: &'a mut NodeReport, id: &EndpointId) -> impl Iterator<Item = &'a mut TaskStatus> + use<'a> {
    let ends = report.past.get_mut(id).into_iter().flatten();
    report.tasks.get_mut(id).into_iter().chain(ends)
}

/// Escapes the control characters in a report's messages. Skips the tasks that are the same in `stored`, a report that
/// has passed this function.
///
/// They quote commands, images and the output of health checks. From here they reach the status, the events and the
/// errors of updates, for netctl as well as for Docker's clients.
pub(super) fn escape_messages(report: &mut NodeReport, stored: &NodeReport) {
    let current = stored
        .tasks
        .diff(&report.tasks)
        .filter_map(|(id, _, new)| Some((id, new?)));
    let past = stored
        .past
        .diff(&report.past)
        .flat_map(|(id, _, ends)| ends.into_iter().flatten().map(move |end| (id, end)));
    let unescaped = current
        .chain(past)
        .filter(|(_, status)| matches!(escape::line(&status.message), Cow::Owned(_)));

    for id in BTreeSet::from_iter(unescaped.map(|(id, _)| id.clone())) {
        statuses_mut(report, &id).for_each(|status| escape_in_place(&mut status.message));
    }
    limit_and_escape_problems(report);
}

/// Bounds the problems of a report. They are part of every answer about the cluster's convergence.
fn limit_and_escape_problems(report: &mut NodeReport) {
    const MAX_PROBLEMS: usize = 128;
    const MAX_REMEDIES: usize = 4;
    const MAX_CHARS: usize = 2000;

    fn limit_and_escape(text: &mut String) {
        *text = format!("{text:.MAX_CHARS$}");
        escape_in_place(text);
    }

    report.problems.clear();
    report.problem_details.truncate(MAX_PROBLEMS);
    for problem in &mut report.problem_details {
        limit_and_escape(&mut problem.message);
        problem.remedies.truncate(MAX_REMEDIES);
        problem.remedies.iter_mut().for_each(limit_and_escape);
        // Only the leader speaks of routes.
        if matches!(problem.subject, Subject::Route { .. }) {
            problem.subject = Subject::Node;
        }
    }
}

fn escape_in_place(message: &mut String) {
    if let Cow::Owned(escaped) = escape::line(message) {
        *message = escaped;
    }
}

#[cfg(test)]
mod tests {
    use cluster::testing::example_intent;

    use super::*;

    #[test]
    fn the_problems_of_a_report_are_bounded_and_escaped() {
        let hostile = format!("\u{1b}[2J{}", "x".repeat(5000));
        let mut problem = model::problem::Problem::from(hostile.clone());
        problem.remedies = vec![hostile.clone(); 10];
        let mut report = NodeReport {
            problems: vec![hostile; 200],
            problem_details: vec![problem; 200],
            ..NodeReport::default()
        };

        limit_and_escape_problems(&mut report);

        assert_eq!((report.problems.len(), report.problem_details.len()), (0, 128));
        let problem = &report.problem_details[0];
        assert_eq!(problem.remedies.len(), 4);
        for text in [&problem.message, &problem.remedies[0]] {
            assert!(!text.contains('\u{1b}'), "{text:?}");
            // The escape sequence took four of the 2000 characters.
            assert_eq!(text.rsplit_once("[2J").unwrap().1, "x".repeat(1996));
        }
    }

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
