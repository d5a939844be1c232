//! Deals with *stale* nodes, whose netd is stopped or locked. They stop no task, and send connections to ended ones.

use model::{
    ServiceSpec,
    api::{Convergence, NodeProgress},
    spec::Mode,
};

use super::note_once;
use crate::{context::Context, progress::Progress};

/// Whether a change from `before` to `after` replaces, moves or stops tasks that take connections.
pub(crate) fn stops_tasks(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let has_replicas = before.mode == Mode::Global || before.replicas > 0;
    let serves = before.has_tasks() && before.job.is_none() && has_replicas;
    serves && (before.replaces(after) || after.replicas < before.replicas || before.placement != after.placement)
}

/// Names each stale node. Call it only for a command that stops tasks.
///
/// Nobody can ask the node which tasks it knows, so the warning states the risk and claims no failure.
pub(crate) async fn warn_of_stale_nodes(cx: &Context) {
    for node in read_stale_nodes(cx).await {
        let host = &node.hostname;
        let warning = model::hint::inline(
            &format!(
                "warning: connections through {host} may fail, since it still sends them to tasks that this command stops"
            ),
            &format!("start or unlock netd on {host}; until then, send clients to other nodes"),
        );
        note_once(&warning, &mut Progress::new(cx.out));
    }
}

/// Returns none if there is no leader, which the command's own wait reports.
pub(super) async fn read_stale_nodes(cx: &Context) -> Vec<NodeProgress> {
    let convergence = cx.client.get::<Convergence>("/v1/convergence?revision=0").await;
    let mut nodes = convergence.map(|convergence| convergence.nodes).unwrap_or_default();
    nodes.retain(|node| node.still_serves);
    nodes
}
