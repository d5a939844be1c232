//! Describes a task that writes to a volume or bind mount, as part of its assignment.
//!
//! Before the runner starts such a task, it checks that no second copy of the same program writes to that data.
//! [`DataWriter`] has what it needs for that check. See docs/design/data-guard.md.

use model::{
    Intent, Name, ServiceSpec,
    api::DataWriter,
    data_sharing::{self, Relation},
    intent::{ObjectKey, Service, object_id},
};
use netd_agent::older_sharers;

/// Describes the task of a slot. Returns `None` if it writes to no named or kept volume, and to no bind.
pub(crate) fn describe(
    intent: &Intent,
    name: &Name,
    service: &Service,
    slot: u32,
    older_sharers: &older_sharers::Services,
) -> Option<Box<DataWriter>> {
    let (template, _) = service.template(slot);
    let has_kept_volumes = cluster::volumes::unnamed_of_slot(intent, name, slot).is_some();
    if !has_kept_volumes && data_sharing::written_mounts(template.run()).next().is_none() {
        return None;
    }

    let mut writer = DataWriter::default();
    writer.created_ms = intent.record(&ObjectKey::Service(name.clone())).created_ms;
    writer.index = service.index;
    writer.environment = hash_environment(template);
    writer.is_older_sharer = older_sharers.get(name) == Some(&service.index);

    // Permissions come from the newest specification, so that they also free a task that an update has not reached.
    writer.replaces = Relation::Replaces.read(&service.spec);
    writer.shares_with = Relation::SharesWith.read(&service.spec);
    writer.shares_with_all = data_sharing::has_share_label(&service.spec);

    Some(Box::new(writer))
}

/// Hashes a service's environment, without netd's internal variables.
///
/// Templates stay unexpanded, since `{{.Service.Name}}` would make a renamed service look like another program.
fn hash_environment(spec: &ServiceSpec) -> String {
    let mut text = String::new();
    for (key, value) in &spec.env {
        if key != ServiceSpec::RESTART && key != ServiceSpec::RULES {
            text.extend([key, "=", value, "\0"]);
        }
    }
    object_id(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_no_other_environment() {
        let mut spec = ServiceSpec::default();
        let plain = hash_environment(&spec);

        spec.env.insert(ServiceSpec::RESTART.into(), "7".into());
        assert_eq!(hash_environment(&spec), plain);

        spec.env.insert("ROLE".into(), "worker".into());
        assert_ne!(hash_environment(&spec), plain);
    }
}
