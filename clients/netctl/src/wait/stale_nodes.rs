//! Deals with *stale* nodes, whose netd is stopped or locked. They stop no task, and send connections to ended ones.

use model::{
    ApiError, Name, ServiceSpec,
    api::{Convergence, EndingTask, NodeHealth, NodeProgress, NodeView},
    spec::Mode,
};

use super::{Poller, not_converged, note_once, read_service_and_tasks};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    progress::Progress,
};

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

/// Waits until netd answers on each node that may still run a task of the service.
///
/// A `pre_start` cannot begin while such a task runs, so stopping the service would only take it down.
pub(crate) async fn until_service_can_stop(cx: &Context, args: &WaitArgs, name: &Name) -> CommandResult {
    let mut poller = Poller::new(args.timeout);
    loop {
        let host = match find_stale_host(cx, name).await {
            Ok(Some(host)) => host,
            Ok(None) => return Ok(()),
            Err(e) if e.retryable && poller.wait().await => continue,
            Err(e) => return Err(e),
        };

        let obstacle = format!("a task of {name} may still run on {host}, whose netd does not answer");
        note_once(&format!("note: {obstacle}; waiting for it"), &mut Progress::new(cx.out));
        if !poller.wait().await {
            return Err(not_converged(
                format!("{name} was not stopped for its pre_start, because {obstacle}"),
                &format!("start or unlock netd on {host}, and deploy again"),
            ));
        }
    }
}

/// Names a host that answers while its netd does not, and that may still run a task of the service.
///
/// It goes by the nodes' health. [`read_stale_nodes`] would not do: it finds none in release 0.5. It also lists
/// nodes that are down but still forward, and a `pre_start` does not wait for those.
pub(crate) async fn find_stale_host(cx: &Context, name: &Name) -> Result<Option<String>, ApiError> {
    let mut stale = cx.client.list::<NodeView>("/v1/nodes").await?.items;
    stale.retain(|node| node.health == NodeHealth::DaemonDown);
    if stale.is_empty() {
        return Ok(None);
    }

    // A task whose slot has left its node is listed as ended, although that node could not stop it.
    let ending: Vec<EndingTask> = cx.client.get(&format!("/v1/services/{name}/ending")).await?;
    let (_, tasks) = read_service_and_tasks(cx, name).await?;
    let found = stale.into_iter().find(|node| {
        ending.iter().any(|task| task.node == node.id)
            || tasks.iter().any(|task| task.node == node.id && !task.state.is_end())
    });
    Ok(found.map(|node| node.hostname))
}

/// Returns none if there is no leader, which the command's own wait reports.
pub(super) async fn read_stale_nodes(cx: &Context) -> Vec<NodeProgress> {
    let convergence = cx.client.get::<Convergence>("/v1/convergence?revision=0").await;
    let mut nodes = convergence.map(|convergence| convergence.nodes).unwrap_or_default();
    nodes.retain(|node| node.still_serves);
    nodes
}
