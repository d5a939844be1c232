//! Orders the planned services that have a gateway as their way out (`netd.egress`).
//!
//! The leader refuses each single change that would cut a service off from its gateway. So a gateway is written before
//! its users.

use model::{
    ApiError, Code, Name,
    api::ServiceInfo,
    egress::{check_pair, gateway_of},
};

use super::{Plan, PlannedService, takes_port_of};
use crate::CommandResult;

/// Fails if no order of the writes keeps each service's way out.
pub(super) fn check_order(plan: &Plan<'_>) -> CommandResult {
    plan.services
        .iter()
        .try_for_each(|user| check_no_step_cuts_off(plan, user))
}

/// Fails if the present gateway of `user` would have to change or go before `user` can be written.
fn check_no_step_cuts_off(plan: &Plan<'_>, user: &PlannedService<'_>) -> CommandResult {
    let Some(gateway) = user.stored.and_then(|stored| gateway_of(&stored.service.spec)) else {
        return Ok(());
    };
    let name = &user.name;

    let mut others = plan.services.iter();
    if others.any(|other| is_gateway_of(other, user) && cuts_off(other, user)) {
        return Err(ApiError::new(
            Code::Conflict,
            format!("{name} and its way out {gateway} cannot leave their shared network in one deployment"),
            "deploy once with the old and the new network, then without the old one",
        ));
    }

    let Some(pruned) = plan.pruned.iter().find(|info| info.name == *gateway) else {
        return Ok(());
    };
    if plan.mounts_data_of(pruned) || plan.services.iter().any(|planned| takes_port_of(planned, pruned)) {
        return Err(ApiError::new(
            Code::Conflict,
            format!("{gateway} must stay until {name} has its new way out, but another service takes its port or data"),
            format!("remove {name} first, and deploy again: netctl service rm {name}"),
        ));
    }
    Ok(())
}

/// Whether `service` must be written after `other`: because that is its gateway, or must first stop using it as one.
pub(super) fn comes_after(service: &PlannedService<'_>, other: &PlannedService<'_>) -> bool {
    is_gateway_of(other, service) || cuts_off(service, other)
}

fn is_gateway_of(gateway: &PlannedService<'_>, user: &PlannedService<'_>) -> bool {
    gateway_of(user.spec()) == Some(&gateway.name)
}

/// Whether the planned `gateway` is the way out of the deployed `user`, and could no longer serve it.
fn cuts_off(gateway: &PlannedService<'_>, user: &PlannedService<'_>) -> bool {
    let Some(deployed) = user.stored.map(|stored| &stored.service.spec) else {
        return false;
    };
    gateway_of(deployed) == Some(&gateway.name) && check_pair(deployed, gateway.spec()).is_err()
}

pub(crate) fn is_user_of(service: &ServiceInfo, gateway: &Name) -> bool {
    gateway_of(&service.service.spec) == Some(gateway)
}
