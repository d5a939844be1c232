//! Keeps a dead node from holding up a rollback.

use std::{collections::BTreeMap, time::Duration};

use model::{ApiError, Name, ServiceSpec, spec::Mode};
use netd_deployments::{Action, RollbackPlan, Step};
use netd_util::text::list_at_most;

use super::services_of;
use crate::{
    CommandResult,
    commands::stack::{data, inventory::Inventory},
    context::Context,
    wait,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_NAMED_NODES: usize = 3;

/// Lets the restored services without data leave a dead node to which their Compose project has pinned them.
pub(super) async fn free_services(
    cx: &Context,
    stack: &str,
    cluster: &Inventory,
    plan: &mut RollbackPlan,
) -> CommandResult {
    let mut outcome = BTreeMap::from_iter(services_of(cluster, stack).map(|info| (&info.name, &info.service.spec)));
    outcome.extend(plan.steps.iter().map(|step| (&step.name, &step.spec)));
    let freed = data::free_from_dead_homes(&cx.client, stack, &outcome, &plan.restored, &mut plan.notes).await?;

    for (name, spec) in freed {
        match plan.steps.iter_mut().find(|step| step.name == name) {
            Some(step) => step.spec = spec,
            // The service is restored already. It comes first, since a later step may wait for it.
            None => {
                let step = Step {
                    name,
                    action: Action::Restore,
                    spec,
                    waits_for: Vec::new(),
                    has_other_files: false,
                };
                plan.steps.insert(0, step);
            }
        }
    }
    Ok(())
}

/// Returns an error once all replicas of the service wait for dead nodes, and otherwise never returns.
pub(super) async fn until_blocked(cx: &Context, name: &Name, spec: &ServiceSpec) -> ApiError {
    // A global service has no task for a dead node. A task with a lease moves by itself when that ends.
    if spec.mode == Mode::Global || spec.stop_when_cut_off_ms.is_some() {
        return std::future::pending().await;
    }

    loop {
        // The wait beside this one reports a netd that does not answer.
        if let Ok(Some(awaited)) = wait::awaited_nodes(cx, name).await
            && awaited.tasks >= spec.replicas
        {
            let hosts = list_at_most(&awaited.hostnames, MAX_NAMED_NODES);
            let message = format!("{name} is rolled back, but none of its tasks can run without {hosts}");
            return wait::not_converged(message, &format!("bring {hosts} back\nnetctl service ps {name}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
