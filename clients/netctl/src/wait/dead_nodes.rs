//! Keeps a dead node from failing a command that does not need it.
//!
//! Such a node leaves two things behind: backends whose end it cannot announce, and replicas that no other node can
//! take, for example because it has their data.

use std::{collections::BTreeSet, time::Duration};

use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{AwaitedNodes, EndingTask, NodeHealth, NodeView},
};
use netd_util::text::list_at_most;

use super::{Poller, not_converged};
use crate::{CommandResult, context::Context, output::stderr};

const MAX_NAMED_NODES: usize = 3;

/// The replicas that must run for a command to succeed, if some wait for a dead node. Those that have a node must
/// always become ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Required {
    /// The command has asked for new replicas.
    All,
    /// The command has changed the service, and only a running replica shows that the change works.
    AtLeastOne,
    /// The command has left the tasks as they were.
    Nothing,
}

impl Required {
    /// For a command that names the service, and takes it from `before` to `after` replicas.
    pub(crate) fn for_replicas(before: u32, after: u32) -> Required {
        if after > before {
            Required::All
        } else {
            Required::AtLeastOne
        }
    }

    /// For one service of a stack. `before` is `None` if it is new.
    pub(crate) fn for_change(before: Option<&ServiceSpec>, after: &ServiceSpec) -> Required {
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

/// Asks the leader which replicas wait for dead nodes. Returns `None` if none does.
pub(crate) async fn awaited_nodes(cx: &Context, name: &Name) -> Result<Option<AwaitedNodes>, ApiError> {
    match cx
        .client
        .get::<AwaitedNodes>(&format!("/v1/services/{name}/awaited-nodes"))
        .await
    {
        Ok(awaited) => Ok((awaited.tasks > 0).then_some(awaited)),
        // The service does not exist, or no longer.
        Err(e) if e.code == Code::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Says how many of a service's `replicas` wait for which nodes.
pub(crate) fn describe_awaited(name: &Name, replicas: usize, awaited: &AwaitedNodes) -> String {
    let hosts = list_at_most(&awaited.hostnames, MAX_NAMED_NODES);
    let verb = if awaited.hostnames.len() == 1 { "is" } else { "are" };
    format!(
        "{name} lacks {} of {replicas} tasks until {hosts} {verb} back",
        awaited.tasks
    )
}

/// Fails if a task that the service has given up may still run, so that its `pre_start` must not begin.
///
/// A task on a dead host counts as ended, as it does when netd replaces it.
pub(crate) async fn check_tasks_ended(cx: &Context, name: &Name, spec: &ServiceSpec) -> CommandResult {
    let ending: Vec<EndingTask> = cx.client.get(&format!("/v1/services/{name}/ending")).await?;
    let Some(first) = ending.first() else {
        return Ok(());
    };

    let nodes = cx.client.list::<NodeView>("/v1/nodes").await?.items;
    let down = nodes.iter().filter(|node| node.health == NodeHealth::Down);
    let down = BTreeSet::from_iter(down.map(|node| node.id));
    if let Some(task) = ending.iter().find(|task| task.answers || !down.contains(&task.node)) {
        return Err(may_still_run(task));
    }

    // The host may only be cut off. With this option, its task then uses the shared storage until its lease ends.
    if let Some(lease_ms) = spec.stop_when_cut_off_ms {
        stderr(&format!(
            "waiting until the lease of {} on {} has ended\n",
            first.id, first.hostname
        ));
        let lease = Duration::from_millis(lease_ms + spec.stop_grace_ms);
        // The margin is that of the leader's fences, for clocks that run at different rates.
        let mut poller = Poller::new(lease + lease / 100 + Duration::from_secs(1));
        while poller.wait().await {}
        if poller.waited() < lease {
            return Err(may_still_run(first));
        }
    }

    stderr(&format!(
        "warning: {} is down, so pre_start begins although {} was not seen to stop\n",
        first.hostname, first.id
    ));
    Ok(())
}

fn may_still_run(task: &EndingTask) -> ApiError {
    let message = format!(
        "{} may still run on {}, so pre_start has not begun",
        task.id, task.hostname
    );
    not_converged(message, "deploy again when that node answers")
}
