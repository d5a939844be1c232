//! The supervisor's messages, and the watchers that report assignments and process exits.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
};

use kernel::netns::{Process, ProcessError};
use model::{
    EndpointId, NodeId,
    api::{Assignments, EndpointView},
};
use netd_client::{Client, WatchEvent};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::mpsc,
};

use crate::task::TaskEvent;

pub(crate) enum SupervisorMessage {
    /// The full set of assignments from netd.
    Assignments(Box<Assignments>),
    /// netd is unreachable.
    Away(String),
    /// Answer to an attach.
    Attached(EndpointId, Result<Box<EndpointView>, String>),
    /// Answer to a start.
    Started(EndpointId, Result<Process, ProcessError>),
    /// A task's main process has exited.
    Ended(EndpointId),
    /// An event that goes straight to the task's state machine.
    Task(EndpointId, TaskEvent),
}

/// Ignores a closed channel, which means that the program is exiting.
pub(crate) async fn send(sender: &mpsc::Sender<SupervisorMessage>, message: SupervisorMessage) {
    let _ = sender.send(message).await;
}

/// Registers a descriptor with tokio for read readiness.
#[expect(
    deprecated,
    reason = "its replacement is unsafe and requires what OwnedFd already guarantees: the descriptor stays open"
)]
fn readable(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(fd, Interest::READABLE)
}

/// Tells the loop when a process ends.
pub(crate) fn watch_process(id: EndpointId, process: &Process, sender: mpsc::Sender<SupervisorMessage>) {
    let fd = process.as_fd().try_clone_to_owned().and_then(readable);
    tokio::spawn(async move {
        match fd {
            // A pidfd is readable once its process has ended (pidfd_open(2)).
            Ok(fd) => {
                if let Err(e) = fd.readable().await {
                    tracing::error!("{id}: cannot be watched: {e}");
                    return;
                }
            }
            Err(e) => {
                tracing::error!("{id}: cannot be watched: {e}");
                return;
            }
        }
        send(&sender, SupervisorMessage::Ended(id)).await;
    });
}

/// A node in no cluster.
const NOWHERE: NodeId = NodeId(0);

/// Forwards this node's assignments. Never resumes by revision: each line is the full set, and a recreated cluster
/// could repeat a revision.
pub(crate) async fn watch(netd: Client, sender: mpsc::Sender<SupervisorMessage>) {
    let open = || netd.watch::<Assignments>("/v1/watch?resource=assignments", |_| None);
    let mut watch = open();
    // Older netd releases also send "no cluster" during shutdown, when they accept no new connections. So stop the
    // tasks only if a second connection confirms it.
    let mut left = false;
    loop {
        let message = match watch.next().await {
            WatchEvent::Up => continue,
            WatchEvent::Item(a) if a.node == NOWHERE && !left => {
                left = true;
                watch = open();
                continue;
            }
            WatchEvent::Item(a) => {
                left = a.node == NOWHERE;
                SupervisorMessage::Assignments(Box::new(a))
            }
            WatchEvent::Down(e) => {
                left = false;
                SupervisorMessage::Away(e.message)
            }
        };
        if sender.send(message).await.is_err() {
            return;
        }
    }
}
