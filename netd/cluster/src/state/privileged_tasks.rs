//! The setting `privileged-tasks`. While it is `deny`, no slot has a specification with privileges.

use std::collections::BTreeMap;

use model::{ApiError, Code, Intent, Name, ServiceSpec, api::SettingView, fields::ClusterFields, intent::Service};

use super::{Cause, CommandRefusal, nodes::listed};

const KEY: &str = "privileged-tasks";
const RANGE: &str = "allow or deny";

/// Moves the setting from `set` into `fields`, and returns it as `KEY=VALUE`.
pub fn take(set: &mut BTreeMap<String, String>, fields: &mut ClusterFields) -> Result<Option<String>, ApiError> {
    let Some(value) = set.remove(KEY) else {
        return Ok(None);
    };
    fields.deny_privileged_tasks = match value.trim().to_ascii_lowercase().as_str() {
        "allow" => false,
        "deny" => true,
        _ => {
            let message = format!("{KEY}: \"{value:.80}\" is not {RANGE}");
            return Err(ApiError::new(Code::Invalid, message, format!("{KEY}=deny")));
        }
    };
    Ok(Some(format!("{KEY}={}", view(fields).value)))
}

/// The row in the table of settings.
pub fn view(fields: &ClusterFields) -> SettingView {
    SettingView {
        key: KEY.to_owned(),
        value: if fields.deny_privileged_tasks { "deny" } else { "allow" }.to_owned(),
        default: "allow".to_owned(),
        range: RANGE.to_owned(),
        help: "whether services may give their containers devices and privileges".to_owned(),
    }
}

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
