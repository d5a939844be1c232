//! Moves an HTTPS route from one service of a stack to another, without losing a request.
//!
//! The *taker* gets the route while its *holder* still has it. The holder is changed or removed once the taker is
//! ready. If the taker must wait for the holder for another reason, such as a port or a volume, the holder gives the
//! route up first.

use model::{
    Name, ServiceSpec,
    api::ServiceInfo,
    https::LABEL,
    spec::{PortList, Resources},
};
use netd_deployments::conflicts::conflicting_proxy_port;
use serde_json::json;

use super::{
    depends_on,
    plan::{Plan, PlannedService, takes_port_of, takes_vip_of},
    public_names::shares_route,
};
use crate::{
    CommandResult,
    commands::service::{print_warnings, wait_for_proxy},
    context::{Context, WaitArgs},
};

/// Finds the moves in `plan`, and notes each in its taker.
pub(super) fn arrange(plan: &mut Plan<'_>) {
    for taker in 0..plan.services.len() {
        for holder in 0..plan.services.len() {
            if is_move(&plan.services[taker], &plan.services[holder]) {
                let holder_name = plan.services[holder].name.clone();
                plan.services[taker].takes_routes_from.push(holder_name);
                if waits_for(&plan.services, taker, holder) {
                    plan.services[taker].takes_routes_from.pop();
                }
            }
        }

        let taker = &mut plan.services[taker];
        for holder in &plan.pruned {
            let holder_spec = &holder.service.spec;
            if shares_route(taker.spec(), holder_spec) && can_stay_beside_others(holder_spec) {
                taker.takes_routes_from.push(holder.name.clone());
            }
        }
    }
}

/// Whether a service of the plan takes a route from `holder` while that still runs.
pub(super) fn is_holder(plan: &Plan<'_>, holder: &Name) -> bool {
    let mut services = plan.services.iter();
    services.any(|planned| planned.takes_routes_from.contains(holder))
}

/// Waits until all services that take a route from `holder` are ready. `deployed` has the plan's stored services.
pub(super) async fn wait_for_takers(
    cx: &Context,
    args: &WaitArgs,
    plan: &Plan<'_>,
    holder: &Name,
    deployed: &[ServiceInfo],
) -> CommandResult {
    let takers = plan.services.iter();
    for taker in takers.filter(|planned| planned.takes_routes_from.contains(holder)) {
        for info in deployed.iter().filter(|info| info.name == taker.name) {
            depends_on::wait_for_taker(cx, args, info, holder).await?;
        }
    }
    Ok(())
}

/// Takes all routes from a service that is about to be removed, and waits until the proxy sends it no more requests.
pub(super) async fn release_routes(
    cx: &Context,
    args: &WaitArgs,
    plan: &Plan<'_>,
    holder: &ServiceInfo,
) -> CommandResult {
    let path = format!(
        "/v1/services/{}?resolve_image=false&check_mounts=false&deployment={}",
        holder.name, plan.id
    );
    // The service's label overrides those of its containers, whose removal would replace its tasks.
    let patch = json!({"labels": {LABEL: "none"}, "https": null, "https_routes": null});
    let changed = print_warnings(cx.client.patch(&path, &patch).await?);
    wait_for_proxy(cx, args, changed.revision, &format!("a route of {}", holder.name)).await
}

/// Whether routes are the only reason for `taker` to come after `holder`.
fn is_move(taker: &PlannedService<'_>, holder: &PlannedService<'_>) -> bool {
    let Some(stored) = holder.stored.filter(|_| holder.name != taker.name) else {
        return false;
    };
    let holder_spec = &stored.service.spec;
    shares_route(taker.spec(), holder_spec)
        && !takes_port_of(taker, stored)
        && !takes_vip_of(taker, holder)
        && conflicting_proxy_port(holder_spec).is_none()
        && taker.dependency_on(&holder.name).is_none()
}

/// Whether the service with the index `first` waits for the one with `last`, be it through others.
fn waits_for(services: &[PlannedService<'_>], first: usize, last: usize) -> bool {
    let mut is_reached = vec![false; services.len()];
    let mut pending = vec![first];
    while let Some(waiting) = pending.pop() {
        for (index, other) in services.iter().enumerate() {
            if !is_reached[index] && services[waiting].comes_after(other) {
                is_reached[index] = true;
                pending.push(index);
            }
        }
    }
    is_reached[last]
}

/// Whether a service that is to be removed holds nothing that the deployment's other services might need.
fn can_stay_beside_others(spec: &ServiceSpec) -> bool {
    let mut mounts = spec.run().mounts.iter();
    let writes_data = mounts.any(|mount| !mount.read_only && !mount.source.is_empty());
    let has_fixed_address = !spec.fixed_vips.is_empty() || !spec.fixed_ips.is_empty();
    let has_ports = PortList::of(spec).places().next().is_some();
    let reserves = spec.placement.reserve != Resources::default() || !spec.generic_resources.is_empty();
    !writes_data && !has_fixed_address && !has_ports && !reserves
}
