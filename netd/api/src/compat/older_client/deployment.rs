//! Keeps a Compose project on its data when netctl 0.3 or older deploys it again.
//!
//! Since 0.4, netctl gives names to unnamed volumes and to those of the image, and pins their service to one node.
//! An older netctl builds the specification from the file alone, and so drops both. It can see these parts, unlike
//! the fields that [`super::keep_unseen`] restores.
//!
//! The leader recognises such a deployment by the client's release and by the parameter `resolve_image`, which
//! `service update` sends only with `--no-resolve-image`.

use model::{
    ApiError, Code, Name, STACK_LABEL, ServiceSpec,
    spec::{Mount, MountKind, Order},
    task_data,
};

/// The value of [`ServiceSpec::HOME_LABEL`] with which a file asks for no pin.
const ANY_HOME: &str = "any";

/// Completes `sent`, the specification of an older deployment, with the volumes and the pin of `stored`.
///
/// Fails if the file now places the service on another node than its data.
pub(crate) fn keep_data(name: &Name, stored: &ServiceSpec, sent: &mut ServiceSpec) -> Result<(), ApiError> {
    if !stored.labels.contains_key(STACK_LABEL) {
        return Ok(());
    }

    if keep_volumes(name, stored, sent) {
        // An unnamed volume was each task's own. With a name, a task and its successor must not overlap.
        sent.update.order = Order::StopFirst;
        sent.rollback.order = Order::StopFirst;
    }
    keep_pin(name, stored, sent)
}

/// Restores the volumes that netctl has named. Returns whether there was any.
fn keep_volumes(name: &Name, stored: &ServiceSpec, sent: &mut ServiceSpec) -> bool {
    let mut has_restored = false;
    for kept in stored
        .run()
        .mounts
        .iter()
        .filter(|mount| is_named_by_netctl(name, mount))
    {
        let mounts = &mut sent.run_mut().mounts;
        let target = kept.target.trim_matches('/');

        match mounts.iter_mut().find(|mount| mount.target.trim_matches('/') == target) {
            // Only the image declares it.
            None => mounts.push(kept.clone()),
            Some(unnamed) if unnamed.kind == MountKind::Volume && unnamed.source.is_empty() => {
                unnamed.source.clone_from(&kept.source);
                unnamed.labels.clone_from(&kept.labels);
            }
            // The file now mounts something else there.
            Some(_) => continue,
        }
        has_restored = true;
    }
    has_restored
}

/// Recognises `SERVICE_HASH_{{.Task.Slot}}`, and the random name of a volume that netctl took over from Compose.
fn is_named_by_netctl(service: &Name, mount: &Mount) -> bool {
    let source = mount.source.as_str();
    let is_random = task_data::is_random_name(source);
    let is_derived = task_data::slot_in_derived_name(service, source) == Some(task_data::SLOT_TEMPLATE);

    mount.kind == MountKind::Volume && (is_random || is_derived)
}

/// Restores the constraint that pins the service to its home, the node that has its data.
fn keep_pin(name: &Name, stored: &ServiceSpec, sent: &mut ServiceSpec) -> Result<(), ApiError> {
    let Some(home) = stored.labels.get(ServiceSpec::HOME_LABEL) else {
        return Ok(());
    };
    let pin = pin_to(home);
    if !stored
        .placement
        .constraints
        .iter()
        .any(|rule| rule.eq_ignore_ascii_case(&pin))
    {
        return Ok(());
    }

    match sent.labels.get(ServiceSpec::HOME_LABEL) {
        Some(chosen) if chosen == home || chosen == ANY_HOME => return Ok(()),
        // The older netctl knows nothing of the data, and has chosen a node by a hash.
        Some(chosen) => {
            let wrong_pin = pin_to(chosen);
            sent.placement
                .constraints
                .retain(|rule| !rule.eq_ignore_ascii_case(&wrong_pin));
        }
        None => {}
    }

    let names_other_host = |rule: &&String| rule.starts_with(&pin_to("")) && !rule.eq_ignore_ascii_case(&pin);
    if let Some(rule) = sent.placement.constraints.iter().find(names_other_host) {
        return Err(ApiError::new(
            Code::Conflict,
            format!("{name} has its data on {home}, and the constraint {rule} would start it without that data"),
            "deploy with netctl 0.4 or newer, which checks where the data is",
        ));
    }

    sent.labels.insert(ServiceSpec::HOME_LABEL.to_owned(), home.clone());
    sent.placement.constraints.push(pin);
    sent.swarm_placement = stored.swarm_placement;
    Ok(())
}

fn pin_to(hostname: &str) -> String {
    format!("node.hostname=={hostname}")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const DERIVED: &str = "shop_db_0a1b2c3d_{{.Task.Slot}}";

    fn spec(mounts: Value, home: Option<&str>) -> ServiceSpec {
        let spec = json!({"labels": {STACK_LABEL: "shop"}, "run": {"image": "db", "mounts": mounts}});
        let mut spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        if let Some(home) = home {
            spec.labels.insert(ServiceSpec::HOME_LABEL.into(), home.into());
            spec.placement.constraints.push(pin_to(home));
        }
        spec
    }

    fn mounted(source: &str) -> Value {
        json!([{"source": source, "target": "/data"}])
    }

    fn deploy(stored: &ServiceSpec, mut sent: ServiceSpec) -> Result<ServiceSpec, ApiError> {
        keep_data(&"shop_db".parse().unwrap(), stored, &mut sent).map(|()| sent)
    }

    #[test]
    fn the_same_file_changes_nothing() {
        for source in [DERIVED, &"0f".repeat(32)] {
            let stored = spec(mounted(source), Some("n2"));
            for mounts in [mounted(""), json!([])] {
                for home in [None, Some("n1"), Some("n2")] {
                    let mut sent = spec(mounts.clone(), home);
                    sent.update.order = Order::StartFirst;
                    assert_eq!(deploy(&stored, sent).unwrap(), stored, "{source}, {mounts}, {home:?}");
                }
            }
        }
    }

    #[test]
    fn the_file_still_decides_about_its_own_volumes() {
        let replaced = spec(mounted("shop_data"), Some("n2"));
        assert_eq!(
            deploy(&spec(mounted(DERIVED), Some("n2")), replaced.clone()).unwrap(),
            replaced
        );

        let dropped = spec(json!([]), None);
        assert_eq!(
            deploy(&spec(mounted("shop_data"), None), dropped.clone()).unwrap(),
            dropped
        );
    }

    #[test]
    fn a_constraint_that_leads_away_from_the_data_is_refused() {
        let mut sent = spec(mounted(""), None);
        sent.placement.constraints.push(pin_to("n1"));

        let refusal = deploy(&spec(mounted(DERIVED), Some("n2")), sent).unwrap_err();
        assert!(refusal.message.contains("has its data on n2"), "{refusal}");
    }
}
