//! Keeps a dead node from failing a command that does not need it.
//!
//! Such a node leaves two things behind: backends whose end it cannot announce, and replicas that no other node can
//! take, for example because it has their data.

use model::{Name, ServiceSpec, api::AwaitedNodes};
use netd_util::text::list_at_most;
use serde::{Deserialize, Serialize};

const MAX_NAMED_NODES: usize = 3;

/// The replicas that must run for a command to succeed, if some wait for a dead node. Those that have a node must
/// always become ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Required {
    /// The command has asked for new replicas.
    All,
    /// The command has changed the service, and only a running replica shows that the change works.
    AtLeastOne,
    /// The command has left the tasks as they were.
    Nothing,
}

impl Required {
    /// For a command that names the service, and takes it from `before` to `after` replicas.
    pub fn for_replicas(before: u32, after: u32) -> Required {
        if after > before {
            Required::All
        } else {
            Required::AtLeastOne
        }
    }

    /// For one service of a stack. `before` is `None` if it is new.
    pub fn for_change(before: Option<&ServiceSpec>, after: &ServiceSpec) -> Required {
        let Some(before) = before.filter(|before| after.replicas <= before.replicas) else {
            return Required::All;
        };

        // Each deployment restarts jobs and ended tasks, which is no change of the file.
        let [before, after] = [before, after].map(|spec| {
            let mut spec = spec.clone();
            spec.unmark();
            spec
        });
        if before.replaces(&after) || before.asks_anew(&after) {
            Required::AtLeastOne
        } else {
            Required::Nothing
        }
    }

    /// Whether the command can succeed without the `awaited` replicas of `spec`.
    pub(super) fn excuses(self, spec: &ServiceSpec, awaited: &AwaitedNodes) -> bool {
        match self {
            Required::All => false,
            Required::AtLeastOne => spec.job.is_none() && awaited.tasks < spec.replicas,
            Required::Nothing => spec.job.is_none() || awaited.tasks >= spec.replicas,
        }
    }
}

/// Says how many of a service's `replicas` wait for which nodes.
pub fn describe_awaited(name: &Name, replicas: usize, awaited: &AwaitedNodes) -> String {
    let hosts = list_at_most(&awaited.hostnames, MAX_NAMED_NODES);
    let verb = if awaited.hostnames.len() == 1 { "is" } else { "are" };
    format!(
        "{name} lacks {} of {replicas} tasks until {hosts} {verb} back",
        awaited.tasks
    )
}
