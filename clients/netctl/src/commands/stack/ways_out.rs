//! Orders the removal of services so that each gateway goes after those that have it as their way out (`netd.egress`).
//!
//! The leader refuses to remove a gateway that is in use.

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Name,
    api::ServiceInfo,
    egress::{gateway_of, reset_command},
};

use super::inventory::stack_of;
use crate::CommandResult;

/// Sorts services for their removal: each gateway follows its users. Otherwise the order stays.
pub(super) fn users_first<'a>(services: impl IntoIterator<Item = &'a ServiceInfo>) -> Vec<&'a ServiceInfo> {
    let mut services = Vec::from_iter(services);
    let gateways: BTreeMap<&Name, &Name> = services
        .iter()
        .filter_map(|info| Some((&info.name, gateway_of(&info.service.spec)?)))
        .collect();

    // A user has one more gateway ahead of it than its own gateway has. The leader admits no circle.
    services.sort_by_cached_key(|info| {
        let path = std::iter::successors(Some(&info.name), |name| gateways.get(name).copied());
        std::cmp::Reverse(path.take(gateways.len() + 1).count())
    });
    services
}

/// Fails if a service of `stack` is the way out of a service that would stay when the stack is removed.
pub(super) fn check_removal(stack: &str, all: &[ServiceInfo]) -> CommandResult {
    let (removed, kept): (Vec<_>, Vec<_>) = all
        .iter()
        .partition(|info| stack_of(&info.service.spec.labels) == Some(stack));
    for gateway in removed.iter().map(|info| &info.name) {
        let users = Vec::from_iter(
            kept.iter()
                .filter(|user| gateway_of(&user.service.spec) == Some(gateway)),
        );
        if let Some(first) = users.first() {
            let names = Vec::from_iter(users.iter().map(|user| user.name.as_str()));
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "{gateway} is the way out of {}, so the stack {stack} stays",
                    names.join(", ")
                ),
                reset_command(&first.name, &first.service.spec),
            ));
        }
    }
    Ok(())
}
