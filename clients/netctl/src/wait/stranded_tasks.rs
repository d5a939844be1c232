//! Finds and waits for a service's tasks that nobody can stop, because netd does not answer on their node.

use model::{
    ApiError, Name,
    api::{EndingTask, NodeHealth, NodeView},
};

use super::{Poller, not_converged, note_once, read_service_and_tasks};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    progress::Progress,
};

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
/// It goes by the nodes' health. `stale_nodes::read_stale_nodes` would not do: it also lists nodes that are down
/// but still forward, and a `pre_start` does not wait for those.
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
