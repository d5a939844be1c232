//! Keeps the values of other services out of the answers to a confined worker. See [`cluster::redaction`].

use std::sync::Arc;

use cluster::redaction;
use model::{ApiError, Intent, Name, NodeId, api::TaskView};
use netd_lifecycle::ClusterMember;
use netd_peer::Caller;

/// The node that gets an answer.
pub(crate) struct Reader {
    intent: Arc<Intent>,
    /// Set if it is another node, and gets a redacted intent.
    confined: Option<NodeId>,
}

impl Reader {
    pub(crate) fn of(member: &ClusterMember, caller: &Caller) -> Reader {
        let intent = member.intent();
        let other = caller.node.filter(|node| *node != member.me);
        let confined = other.filter(|node| redaction::applies_to(&intent, *node));
        Reader { intent, confined }
    }

    pub(crate) fn is_confined(&self) -> bool {
        self.confined.is_some()
    }

    /// Whether the reader must not learn the values of `service`.
    pub(crate) fn is_foreign(&self, service: &Name) -> bool {
        self.confined
            .is_some_and(|node| !redaction::is_own(&self.intent, service, node))
    }

    /// Fails for a confined worker. `action` describes the read in the error.
    pub(crate) fn refuse_confined(&self, action: &str) -> Result<(), ApiError> {
        match self.confined.and_then(|node| self.intent.nodes.get(&node)) {
            Some(node) => Err(model::api::worker_access::confined(
                &netd_util::shell::Word(&node.hostname).to_string(),
                action,
            )),
            None => Ok(()),
        }
    }

    pub(crate) fn hide_message(&self, service: &Name, message: &mut String) {
        if self.is_foreign(service) {
            redaction::hide_message(message);
        }
    }

    pub(crate) fn hide_messages(&self, mut tasks: Vec<TaskView>) -> Vec<TaskView> {
        for task in &mut tasks {
            self.hide_message(&task.service, &mut task.message);
        }
        tasks
    }
}
