//! Sends a node's report as its difference from the previous one, so that one changed task costs one status.
//!
//! The first report on each stream is complete.

use std::collections::BTreeSet;

use model::{EndpointId, Map};
use serde::Serialize;

use crate::{
    MAX_MESSAGE_TO_MANAGER,
    message::{NodeReport, ReportChanges, ToManager},
    task_reports::TaskReasons,
};

/// Encodes the reports of one stream.
#[derive(Debug, Default)]
pub struct ReportSender {
    sent: Option<NodeReport>,
}

impl ReportSender {
    /// Returns the message for `report`, and counts it as sent.
    pub fn message(&mut self, report: NodeReport) -> ToManager {
        let Some(sent) = self.sent.replace(report.clone()) else {
            return ToManager::Report(Box::new(with_reasons(report)));
        };

        let (tasks, removed_tasks) = difference(&sent.tasks, &report.tasks);
        let (past, removed_past) = difference(&sent.past, &report.past);
        ToManager::ReportChanges(Box::new(ReportChanges {
            report: with_reasons(NodeReport { tasks, past, ..report }),
            removed_tasks,
            removed_past,
        }))
    }
}

/// The typed reasons travel beside the statuses, because the JSON of a status has no place for them.
fn with_reasons(mut report: NodeReport) -> NodeReport {
    report.reasons = TaskReasons::collect(&report.tasks, &report.past);
    report
}

/// The inverse of [`with_reasons`].
fn restore_reasons(mut report: NodeReport) -> NodeReport {
    std::mem::take(&mut report.reasons).restore(&mut report.tasks, &mut report.past);
    report
}

/// Returns the entries of `new` that `old` lacks or has otherwise, and the keys that only `old` has.
fn difference<V: Clone + PartialEq>(
    old: &Map<EndpointId, V>,
    new: &Map<EndpointId, V>,
) -> (Map<EndpointId, V>, BTreeSet<EndpointId>) {
    let mut changed = Map::new();
    let mut removed = BTreeSet::new();
    for (id, _, value) in old.diff(new) {
        match value {
            Some(value) => drop(changed.insert(id.clone(), value.clone())),
            None => drop(removed.insert(id.clone())),
        }
    }
    (changed, removed)
}

/// Why a manager closes the stream of a node. No correct node causes either.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadReport {
    #[error("it has sent changes before any report")]
    NoBase,
    #[error("its tasks add up to more than {MAX_MESSAGE_TO_MANAGER} bytes")]
    TooLarge,
}

/// Decodes the reports of one stream.
#[derive(Debug, Default)]
pub struct ReportReceiver {
    last: Option<NodeReport>,
    /// The size of its tasks as JSON. Computed when the first changes arrive.
    bytes: Option<usize>,
}

impl ReportReceiver {
    /// Takes a complete report, and returns it with the reasons in its statuses.
    pub fn receive(&mut self, report: NodeReport) -> NodeReport {
        self.bytes = None;
        self.last.insert(restore_reasons(report)).clone()
    }

    /// Returns the complete report after `changes`. It must be no larger than one that fits into a message, or a node
    /// could fill the manager's memory piece by piece.
    pub fn receive_changes(&mut self, changes: ReportChanges) -> Result<NodeReport, BadReport> {
        let NodeReport {
            mut tasks, mut past, ..
        } = self.last.take().ok_or(BadReport::NoBase)?;
        let mut bytes = self.bytes.unwrap_or_else(|| size_of_all(&tasks) + size_of_all(&past));

        let changed = restore_reasons(changes.report);
        apply(&mut tasks, &changed.tasks, &changes.removed_tasks, &mut bytes);
        apply(&mut past, &changed.past, &changes.removed_past, &mut bytes);
        if bytes > MAX_MESSAGE_TO_MANAGER {
            return Err(BadReport::TooLarge);
        }

        self.bytes = Some(bytes);
        Ok(self.last.insert(NodeReport { tasks, past, ..changed }).clone())
    }
}

/// Changes `map`, and keeps `bytes` in step with it.
fn apply<V: Clone + Serialize>(
    map: &mut Map<EndpointId, V>,
    changed: &Map<EndpointId, V>,
    removed: &BTreeSet<EndpointId>,
    bytes: &mut usize,
) {
    for id in removed.iter().chain(changed.keys()) {
        if let Some(old) = map.remove(id) {
            *bytes -= size_of_entry(id, &old);
        }
    }
    for (id, value) in changed {
        *bytes += size_of_entry(id, value);
        map.insert(id.clone(), value.clone());
    }
}

fn size_of_all<V: Clone + Serialize>(map: &Map<EndpointId, V>) -> usize {
    map.iter().map(|(id, value)| size_of_entry(id, value)).sum()
}

fn size_of_entry(id: &EndpointId, value: &impl Serialize) -> usize {
    id.as_str().len() + serde_json::to_vec(value).map_or(0, |json| json.len())
}

#[cfg(test)]
mod tests {
    use model::{
        api::{TaskState, TaskStatus},
        reasons::TaskReason,
    };
    use proptest::prelude::*;

    use super::*;

    fn task(slot: u32) -> EndpointId {
        EndpointId::task(&"web".parse().unwrap(), slot)
    }

    /// Passes a message through JSON to `receiver`.
    fn deliver(message: &ToManager, receiver: &mut ReportReceiver) -> Result<NodeReport, BadReport> {
        match serde_json::from_slice(&serde_json::to_vec(message).unwrap()).unwrap() {
            ToManager::Report(report) => Ok(receiver.receive(*report)),
            ToManager::ReportChanges(changes) => receiver.receive_changes(*changes),
            other => panic!("{other:?} is no report"),
        }
    }

    proptest! {
        #[test]
        fn changes_and_complete_reports_give_the_same(
            steps in prop::collection::vec(prop::collection::vec((0..4u32, 0..4u8, any::<bool>()), 0..4), 1..12),
        ) {
            let (mut sender, mut receiver) = (ReportSender::default(), ReportReceiver::default());
            let mut report = NodeReport::default();

            for (n, edits) in steps.into_iter().enumerate() {
                report.applied += 1;
                for (slot, kind, is_unhealthy) in edits {
                    let status = TaskStatus {
                        reason: is_unhealthy.then_some(TaskReason::Unhealthy),
                        ..TaskStatus::of(TaskState::Failed)
                    };
                    match kind {
                        0 => drop(report.tasks.insert(task(slot), status)),
                        1 => drop(report.tasks.remove(&task(slot))),
                        2 => report.past.or_default(task(slot)).push(status),
                        _ => drop(report.past.remove(&task(slot))),
                    }
                }

                let message = sender.message(report.clone());
                prop_assert_eq!(matches!(message, ToManager::Report(_)), n == 0);
                prop_assert_eq!(deliver(&message, &mut receiver), Ok(report.clone()));
            }
        }
    }

    #[test]
    fn changes_need_a_report_before_them_and_cannot_outgrow_one() {
        let mut sender = ReportSender::default();
        let mut receiver = ReportReceiver::default();
        let mut report = NodeReport::default();
        deliver(&sender.message(report.clone()), &mut receiver).unwrap();

        let large = TaskStatus {
            message: "x".repeat(MAX_MESSAGE_TO_MANAGER / 3),
            ..TaskStatus::of(TaskState::Running)
        };
        let errors = [1, 2, 3, 4].map(|slot| {
            report.tasks.insert(task(slot), large.clone());
            deliver(&sender.message(report.clone()), &mut receiver).err()
        });
        assert_eq!(errors, [None, None, Some(BadReport::TooLarge), Some(BadReport::NoBase)]);
    }
}
