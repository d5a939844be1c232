//! Enforces the cluster's setting `privileged-tasks`.
//!
//! While it is `deny`, no task has devices or privileges on its host. Two checks keep that true: one when a service
//! changes, and one when the setting does.

use model::{Intent, Name, ServiceSpec, intent::Service};

use super::{Cause, CommandRefusal, listed};

const KEY: &str = "privileged-tasks";

/// Refuses a service that asks for privileges while they are denied.
pub(super) fn check_service(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    match privilege_of(spec) {
        Some(flag) if intent.fields.cluster.deny_privileged_tasks => Err(CommandRefusal::conflict(
            Cause::new("privileges_denied", "service", name),
            format!("{name} asks for {flag}, but the cluster has {KEY}=deny"),
            format!("netctl cluster update {KEY}=allow"),
        )),
        _ => Ok(()),
    }
}

/// Refuses `deny` while a service has privileges. Otherwise the setting would have to stop tasks, or tolerate them
/// silently.
pub(super) fn check_cluster(intent: &Intent) -> Result<(), CommandRefusal> {
    if !intent.fields.cluster.deny_privileged_tasks {
        return Ok(());
    }

    let users: Vec<_> = intent
        .services
        .iter()
        .filter_map(|(name, service)| Some((name, privilege_in_use(service)?)))
        .collect();
    let Some((first, _)) = users.first() else {
        return Ok(());
    };

    let all = listed(users.iter().map(|(name, flag)| format!("{name} ({flag})")).collect());
    Err(CommandRefusal::conflict(
        Cause::new("in_use", "service", first),
        format!("cannot set {KEY}=deny while services have privileges: {all}"),
        "remove these services, or update them without privileges and let the updates finish",
    ))
}

/// Returns the flag of a privilege that the service has, also in tasks that an update has not replaced yet.
fn privilege_in_use(service: &Service) -> Option<&'static str> {
    let older = service.rollout.iter().flat_map(|rollout| &rollout.pending);
    let mut specs = [&service.spec].into_iter().chain(older.map(|pending| &*pending.spec));
    specs.find_map(privilege_of)
}

/// A gateway counts, because it can pose as any client outside the cluster.
fn privilege_of(spec: &ServiceSpec) -> Option<&'static str> {
    let gateway = spec.gateway.then_some("--gateway");
    spec.host_access.privilege().or(gateway)
}
