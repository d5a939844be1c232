//! Decides in which order a deployment writes its services.

use model::{
    ApiError, Code,
    data_sharing::written_mounts,
    task_data::{mount_at, normalize_target},
};

use super::PlannedService;
use crate::CommandResult;

/// Sorts topologically: a service follows its dependencies, and those whose ports it takes. Fails on a
/// cycle.
pub(super) fn sort_for_deployment(services: &mut [PlannedService]) -> CommandResult {
    for sorted in 0..services.len() {
        let rest = &mut services[sorted..];
        let is_unblocked = |planned: &PlannedService| !rest.iter().any(|other| planned.comes_after(other));
        let preferred = rest
            .iter()
            .position(|planned| is_unblocked(planned) && !rest.iter().any(|other| joins_new_source_of(planned, other)));
        let Some(next) = preferred.or_else(|| rest.iter().position(is_unblocked)) else {
            let names = Vec::from_iter(rest.iter().map(|planned| planned.name.as_str())).join(", ");
            let message =
                format!("the services {names} wait for each other's published ports, public names or gateways");
            return Err(ApiError::new(
                Code::Conflict,
                message,
                "deploy once without the ports that move, then with them",
            ));
        };
        // Move it to the front, and keep the order of the others.
        rest[..=next].rotate_right(1);
    }
    Ok(())
}

/// Whether `created` is a new service that writes to a source which `updated` gets in place of another.
///
/// The leader should get the update first. Only then can it keep the new service from filling that source, in case the
/// update has to wait for its former files.
fn joins_new_source_of(created: &PlannedService, updated: &PlannedService) -> bool {
    let (None, Some(stored)) = (created.stored, updated.stored) else {
        return false;
    };
    written_mounts(created.spec.run()).any(|ours| {
        let target = normalize_target(&ours.target);
        let before = mount_at(&stored.service.spec.run().mounts, &target);
        let after = mount_at(&updated.spec.run().mounts, &target);
        before.is_some_and(|mount| mount.source != ours.source)
            && after.is_some_and(|mount| mount.source == ours.source)
    })
}
