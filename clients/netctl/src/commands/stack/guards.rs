//! Waits until the *guards* of a deployment hold, which are whatever narrows access.

use model::{
    api::{GuardOwner, ServiceInfo},
    egress::is_in_stack_of,
};

use super::plan::Plan;
use crate::{
    CommandResult,
    commands::service::SpecChange,
    context::{Context, WaitArgs},
    wait,
};

/// Waits until the stack's guards hold on all nodes that serve, and in the proxy. `services` are the stored ones.
/// Then warns of the nodes that will not learn of its new tasks.
pub(super) async fn wait_until_enforced(
    cx: &Context,
    args: &WaitArgs,
    plan: &Plan<'_>,
    services: &[ServiceInfo],
    revision: u64,
) -> CommandResult {
    let mut owners = Vec::from_iter(
        plan.modes
            .iter()
            .map(|(network, _)| GuardOwner::Network(network.clone())),
    );
    for info in services.iter().chain(plan.pruned.iter().copied()) {
        owners.push(GuardOwner::Service(info.name.clone()));
        // The file has the modes of its own networks only.
        let spec = &info.service.spec;
        let own_networks = spec.networks.iter().filter(|network| is_in_stack_of(network, spec));
        owners.extend(own_networks.cloned().map(GuardOwner::Network));
    }
    wait::until_enforced(cx, args, revision, &owners).await?;

    let mut stops_tasks = !plan.pruned.is_empty();
    for before in plan.services.iter().filter_map(|planned| planned.stored) {
        if let Some(after) = services.iter().find(|info| info.name == before.name) {
            stops_tasks |= wait::stops_tasks(&before.service.spec, &after.service.spec);
            let change = SpecChange {
                name: &before.name,
                before: &before.service.spec,
                after: &after.service.spec,
                revision,
            };
            change.wait_for_proxy(cx, args).await?;
        }
    }

    if stops_tasks {
        wait::warn_of_stale_nodes(cx).await;
    }
    Ok(())
}
