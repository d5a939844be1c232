//! The supervisor's messages, and the watchers that report assignments and process exits.

use kernel::netns::Process;
use model::{
    EndpointId, NodeId,
    api::{Assignment, AssignmentChanges, EndpointView, ProbeRun},
};
use netd_client::{Client, WatchEvent};
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::{
    container::Launched,
    data_guard::Inspection,
    pidfd,
    secret_files::{PrepareError, PreparedFiles},
    task::{AttachFailure, ProcessEnd, TaskEvent},
};

/// An input to the supervisor's event loop. Slow work runs in background tasks, which send their results as these.
pub(crate) enum SupervisorMessage {
    /// A starting task's secrets and configs are on the tmpfs.
    Prepared(EndpointId, Box<PreparedFiles>),
    /// A start cannot go on, for now or for good.
    NotPrepared(EndpointId, PrepareError),
    /// All assignments from netd, or their changes.
    Assignments(Box<AssignmentsLine>),
    /// A new stream of assignments begins.
    Connected,
    /// Answer to an attach.
    Attached(EndpointId, Result<Box<EndpointView>, AttachFailure>),
    /// The findings for a task that waits to start on its data.
    DataInspected(EndpointId, Box<Inspection>),
    /// The result of starting a process task.
    ProcessStarted(EndpointId, anyhow::Result<Process>),
    /// A task's main process has exited.
    ProcessExited(EndpointId),
    /// Answer to the start of a container.
    Launched(EndpointId, anyhow::Result<Box<Launched>>),
    ContainerEnded(EndpointId, ProcessEnd),
    /// The event of a probe's result, and its details.
    Probed(EndpointId, TaskEvent, ProbeRun),
    /// An event that goes straight to the task's state machine.
    Task(EndpointId, TaskEvent),
}

/// A line of the watch of assignments.
#[derive(Deserialize)]
#[serde(try_from = "EitherLine")]
pub(crate) struct AssignmentsLine {
    pub revision: u64,
    pub node: NodeId,
    /// The new and the changed tasks. In a complete line, all.
    pub tasks: Vec<Assignment>,
    /// The tasks to stop. `None` in a complete line, which stops all that it does not list.
    pub removed: Option<Vec<EndpointId>>,
}

/// The fields of [`model::api::Assignments`] and of [`AssignmentChanges`]. An untagged enum would hide why a task
/// cannot be read.
#[derive(Deserialize)]
struct EitherLine {
    revision: u64,
    node: NodeId,
    tasks: Option<Vec<Assignment>>,
    changed: Option<Vec<Assignment>>,
    removed: Option<Vec<EndpointId>>,
}

impl TryFrom<EitherLine> for AssignmentsLine {
    type Error = &'static str;

    fn try_from(line: EitherLine) -> Result<Self, Self::Error> {
        let (tasks, removed) = match (line.tasks, line.changed, line.removed) {
            (Some(all), ..) => (all, None),
            (None, Some(changed), Some(removed)) => (changed, Some(removed)),
            _ => return Err("the line has neither `tasks`, nor `changed` and `removed`"),
        };
        Ok(AssignmentsLine {
            revision: line.revision,
            node: line.node,
            tasks,
            removed,
        })
    }
}

/// Ignores a closed channel, which means that the program is exiting.
pub(crate) async fn send(sender: &mpsc::Sender<SupervisorMessage>, message: SupervisorMessage) {
    let _ = sender.send(message).await;
}

/// Tells the loop when a process ends.
pub(crate) fn watch_process(id: EndpointId, process: &Process, sender: mpsc::Sender<SupervisorMessage>) {
    let exit = pidfd::wait_for_exit(process);
    netd_support::sync::spawn(async move {
        match exit.await {
            Ok(()) => send(&sender, SupervisorMessage::ProcessExited(id)).await,
            Err(e) => tracing::error!("{id}: cannot be watched: {e}"),
        }
    });
}

/// The id that netd reports while the node is in no cluster.
const NO_CLUSTER: NodeId = NodeId(0);

/// Forwards this node's assignments. Never resumes by revision: each stream begins with the full set, and a recreated
/// cluster could repeat a revision.
pub(crate) async fn watch_assignments(netd: Client, sender: mpsc::Sender<SupervisorMessage>) {
    let netd = netd.with_header(AssignmentChanges::HEADER, "true");
    let open_watch = || netd.watch::<AssignmentsLine>("/v1/watch?resource=assignments&runner=netd-run", |_| None);
    let mut watch = open_watch();

    // "No cluster" stops every task, which cannot be undone. So a second connection must confirm it.
    let mut saw_no_cluster = false;
    loop {
        let message = match watch.next().await {
            WatchEvent::Up => SupervisorMessage::Connected,
            WatchEvent::Item(assignments) if assignments.node == NO_CLUSTER && !saw_no_cluster => {
                saw_no_cluster = true;
                watch = open_watch();
                continue;
            }
            WatchEvent::Item(assignments) => {
                saw_no_cluster = assignments.node == NO_CLUSTER;
                SupervisorMessage::Assignments(Box::new(assignments))
            }
            WatchEvent::Down(e) => {
                saw_no_cluster = false;
                tracing::warn!("the tasks keep running without netd: {}", e.message);
                continue;
            }
        };
        if sender.send(message).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_line_is_complete_or_has_both_lists_of_changes() {
        let removed = |fields: &str| {
            let line = format!(r#"{{"revision":7,"node":1,{fields}}}"#);
            let line = serde_json::from_str::<super::AssignmentsLine>(&line).ok()?;
            Some(line.removed.map(|removed| removed.len()))
        };
        assert_eq!(removed(r#""tasks":[]"#), Some(None));
        assert_eq!(removed(r#""changed":[],"removed":["web.1"]"#), Some(Some(1)));
        // Taken for a complete line, either would stop all tasks.
        assert_eq!(removed(r#""changed":[]"#), None);
        assert_eq!(removed(r#""removed":[]"#), None);
    }
}
