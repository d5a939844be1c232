//! The setting `privileged-tasks`. While it is `deny`, no slot has a specification with privileges.

use model::{Intent, Name, ServiceSpec, intent::Service};

use super::{Cause, CommandRefusal, listed};

const KEY: &str = "privileged-tasks";

pub(super) fn check_service(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    match spec.fields.host_access.privilege() {
        Some(flag) if intent.fields.cluster.deny_privileged_tasks => Err(CommandRefusal::conflict(
            Cause::new("privileges_denied", "service", name),
            format!("{name} asks for {flag}, but the cluster has {KEY}=deny"),
            format!("netctl cluster update {KEY}=allow"),
        )),
        _ => Ok(()),
    }
}

/// Refuses `deny` while a service has privileges. So the setting neither stops tasks nor hides exceptions.
pub(super) fn check_cluster(intent: &Intent) -> Result<(), CommandRefusal> {
    if !intent.fields.cluster.deny_privileged_tasks {
        return Ok(());
    }
    let users: Vec<_> = intent
        .services
        .iter()
        .filter_map(|(name, service)| Some((name, privilege(service)?)))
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

fn privilege(service: &Service) -> Option<&'static str> {
    let older = service.rollout.iter().flat_map(|rollout| &rollout.pending);
    let mut specs = [&service.spec].into_iter().chain(older.map(|pending| &*pending.spec));
    specs.find_map(|spec| spec.fields.host_access.privilege())
}
