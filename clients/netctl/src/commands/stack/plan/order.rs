//! Decides in which order a deployment writes its services.

use model::{ApiError, Code};

use super::PlannedService;
use crate::CommandResult;

/// Sorts topologically: a service follows its dependencies, and those whose ports, routes or VIP it takes. Fails
/// on a cycle.
pub(super) fn sort_for_deployment(services: &mut [PlannedService]) -> CommandResult {
    for sorted in 0..services.len() {
        let rest = &mut services[sorted..];
        let is_unblocked = |planned: &PlannedService| !rest.iter().any(|other| planned.comes_after(other));
        let Some(next) = rest.iter().position(is_unblocked) else {
            let names = Vec::from_iter(rest.iter().map(|planned| planned.name.as_str())).join(", ");
            let message = format!(
                "the services {names} wait for each other, through depends_on, a gateway, or a port, public name or VIP that moves"
            );
            return Err(ApiError::new(
                Code::Conflict,
                message,
                "deploy once without the ports, names or VIPs that move, then with them",
            ));
        };
        // Move it to the front, and keep the order of the others.
        rest[..=next].rotate_right(1);
    }
    Ok(())
}
