//! Sets fields of netd's service from `netd.*` labels, where Swarm's API has no field for them.
//!
//! These labels cover volumes, allowed clients, slow starts, drains, metrics and shared namespaces.
//! docs/reference/labels.md describes each.

use std::collections::BTreeSet;

use model::{
    Name, ServiceSpec,
    data_sharing::SHARE_LABEL,
    egress::LABEL as EGRESS,
    spec::{Egress, MountKind, VolumePolicy},
    units,
};
use netd_deployments::guards::labels::{ALLOW_FROM, has_labelled_allow_list, has_labelled_egress, parse_allow_list};

use super::labels::{find_label, joined_service, unquoted};
use crate::{Error, Result};

const VOLUMES: &str = "netd.volumes";
const STOP_WHEN_CUT_OFF: &str = "netd.stop-when-cut-off";
/// The prefix of the label that sets the owner of a tmpfs. The rest of the key is the mount's target.
const TMPFS_OWNER: &str = "netd.tmpfs-owner.";

/// Applies the labels that are new, changed or removed compared with `stored`.
///
/// Unchanged labels are skipped, so that a redeployment does not undo a change that netctl made to the field.
pub(super) fn apply_labels(spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) -> Result<()> {
    // Forget the owners of mounts that no longer exist.
    let tmpfs = spec.run().mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs);
    let targets = BTreeSet::from_iter(tmpfs.map(|mount| mount.target.clone()));
    spec.tmpfs_owners.retain(|target, _| targets.contains(target));

    let old_and_new = stored.into_iter().chain([&*spec]);
    let keys = old_and_new.flat_map(|spec| spec.labels.keys().chain(spec.run().container_labels.keys()));
    for key in BTreeSet::from_iter(keys.cloned()) {
        let wanted = find_label(spec, &[&key]);
        let is_changed = wanted != stored.and_then(|stored| find_label(stored, &[&key]));

        let text = wanted.map(|(_, text)| text);
        if text.is_none() && stored.is_some_and(|stored| is_overridden_guard(stored, &key)) {
            continue;
        }
        if is_changed {
            apply_label(spec, &key, text)?;
        } else if is_unapplied_protection(spec, &key) {
            // A wrong value must not block other changes. `label_warnings` names it.
            let _ = apply_label(spec, &key, text);
        }
    }
    Ok(())
}

/// Whether netctl has replaced the guard that the label `key` had set. The label's removal must then not lift it.
fn is_overridden_guard(stored: &ServiceSpec, key: &str) -> bool {
    match key {
        ALLOW_FROM => !has_labelled_allow_list(stored),
        EGRESS => !has_labelled_egress(stored),
        _ => false,
    }
}

/// Whether `key` is a label that protects data or traffic, and its field is unset.
///
/// A stored service may have such a label without its field. The label then looks unchanged, but must not stay without
/// effect.
fn is_unapplied_protection(spec: &ServiceSpec, key: &str) -> bool {
    match key {
        VOLUMES => spec.volumes.is_none(),
        ALLOW_FROM => spec.allow_from.is_empty(),
        STOP_WHEN_CUT_OFF => spec.stop_when_cut_off_ms.is_none(),
        EGRESS => spec.egress.is_none(),
        _ => false,
    }
}

/// Applies one label. `text` is `None` if the label has been removed.
fn apply_label(spec: &mut ServiceSpec, key: &str, text: Option<String>) -> Result<()> {
    let value = unquoted(text.as_deref().unwrap_or_default().trim());
    // These two labels have error messages of their own. `set_field` ignores them.
    if key == ALLOW_FROM {
        spec.allow_from = parse_allow_list(if text.is_none() { "all" } else { value })?;
    } else if key == "netd.allow-link-local" {
        let addresses =
            model::link_local::parse(value).map_err(|why| Error::invalid_argument(format!("label {key}: {why}")))?;
        model::link_local::set(spec, &addresses);
    }

    set_field(spec, key, value).map_err(|form| {
        let text = text.as_deref().unwrap_or_default();
        Error::invalid_argument(format!("label {key}: \"{text:.80}\" is not {form}"))
    })
}

/// Sets the field of the label `key`. An empty text restores the default. The error describes the expected form.
fn set_field(spec: &mut ServiceSpec, key: &str, text: &str) -> Result<(), &'static str> {
    match (key, text.to_ascii_lowercase().as_str()) {
        (VOLUMES, text) => {
            spec.volumes = match text {
                "" => None,
                "move" => Some(VolumePolicy::Move),
                "stay" | "stay-all" => Some(VolumePolicy::Stay),
                _ => return Err("stay or move"),
            };
            spec.stay_all = text == "stay-all";
        }
        (STOP_WHEN_CUT_OFF, "" | "never") => spec.stop_when_cut_off_ms = None,
        (STOP_WHEN_CUT_OFF, time) => {
            spec.stop_when_cut_off_ms = Some(units::parse_time(time).ok_or("a time such as 30s, or never")?)
        }
        ("netd.slow-start", text) => spec.slow_start = parse_bool(text)?,
        // Nodes read this label themselves, so only its value is checked.
        (SHARE_LABEL, text) => _ = parse_bool(text)?,
        (EGRESS, text) => {
            spec.egress = Egress::parse_or_none(text).or(Err("an address, one of each family, a service, or none"))?
        }
        ("netd.gateway", text) => spec.gateway = parse_bool(text)?,
        ("netd.read-metrics", text) => spec.read_metrics = parse_bool(text)?,
        ("netd.drain-delay", "") => spec.drain_delay_ms = 0,
        ("netd.drain-delay", text) => spec.drain_delay_ms = parse_duration_ms(text)?,
        ("netd.drain-timeout", "") => spec.drain_timeout_ms = ServiceSpec::default().drain_timeout_ms,
        ("netd.drain-timeout", text) => spec.drain_timeout_ms = parse_duration_ms(text)?,
        ("netd.network", "") => spec.joins.network = None,
        ("netd.network", text) => spec.joins.network = Some(parse_joined_service(text)?.ok_or("service:NAME")?),
        // `host_access` handles the values other than `service:NAME`.
        ("netd.pid", text) => spec.joins.pid = parse_joined_service(text)?,
        ("netd.ipc", text) => spec.joins.ipc = parse_joined_service(text)?,
        _ => {
            let Some(target) = key.strip_prefix(TMPFS_OWNER) else {
                return Ok(());
            };
            if text.is_empty() {
                spec.tmpfs_owners.remove(target);
            } else {
                let owner = parse_owner(text).ok_or("UID:GID in numbers")?;
                spec.tmpfs_owners.insert(target.into(), owner);
            }
        }
    }
    Ok(())
}

fn parse_bool(text: &str) -> Result<bool, &'static str> {
    match text {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" | "" => Ok(false),
        _ => Err("true or false"),
    }
}

fn parse_duration_ms(text: &str) -> Result<u64, &'static str> {
    units::parse_time(text).ok_or("a time such as 20s")
}

fn parse_joined_service(text: &str) -> Result<Option<Name>, &'static str> {
    joined_service(text)
        .map(str::parse)
        .transpose()
        .or(Err("service:NAME with a valid name"))
}

fn parse_owner(text: &str) -> Option<[u32; 2]> {
    let (user, group) = text.split_once(':')?;
    Some([user.parse().ok()?, group.parse().ok()?])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn named_fields(spec: &ServiceSpec) -> serde_json::Value {
        serde_json::from_str(model::fields::FieldSet::json(spec).as_deref().unwrap_or("{}")).unwrap()
    }

    #[test]
    fn labels_set_and_unset_fields_and_leave_netctls_alone() {
        let mut spec: ServiceSpec = serde_json::from_value(json!({
            "labels": {
                "netd.volumes": "'stay'", "netd.slow-start": "true", "netd.tmpfs-owner./Run": "70:71",
                "netd.network": "service:App_vpn", "netd.pid": "service:db", "netd.ipc": "host",
            },
            "run": {"container_labels": {"netd.stop-when-cut-off": "30s"}},
        }))
        .unwrap();
        apply_labels(&mut spec, None).unwrap();
        let expected = json!({
            "volumes": "stay", "slow_start": true, "stop_when_cut_off_ms": 30_000,
            "joins": {"network": "app_vpn", "pid": "db"}, "tmpfs_owners": {"/Run": [70, 71]},
        });
        assert_eq!(named_fields(&spec), expected);
        spec.stop_when_cut_off_ms = Some(5000);
        let stored = spec.clone();
        spec.labels.clear();
        apply_labels(&mut spec, Some(&stored)).unwrap();
        assert_eq!(named_fields(&spec), json!({"stop_when_cut_off_ms": 5000}));
    }

    #[test]
    fn each_policy_of_volumes_replaces_the_one_before() {
        let mut spec = ServiceSpec::default();
        for (label, expected) in [
            ("Stay-All", json!({"volumes": "stay", "stay_all": true})),
            ("stay", json!({"volumes": "stay"})),
            ("stay-all", json!({"volumes": "stay", "stay_all": true})),
            ("", json!({})),
        ] {
            let stored = spec.clone();
            spec.labels.insert("netd.volumes".into(), label.into());
            apply_labels(&mut spec, Some(&stored)).unwrap();
            assert_eq!(named_fields(&spec), expected, "{label}");
        }
    }

    #[test]
    fn a_bad_value_is_refused_with_its_label() {
        for key in [
            "volumes",
            "stop-when-cut-off",
            "slow-start",
            "gateway",
            "egress",
            "read-metrics",
            "share-data",
            "drain-delay",
            "drain-timeout",
            "network",
            "pid",
            "tmpfs-owner./a",
        ] {
            let mut spec = ServiceSpec::default();
            spec.labels.insert(format!("netd.{key}"), "service:".into());
            let message = apply_labels(&mut spec, None).unwrap_err().message;
            assert!(
                message.contains(&format!("label netd.{key}: \"service:\" is not")),
                "{message}"
            );
        }
    }

    #[test]
    fn labels_name_clients_and_link_local_addresses() {
        let labels = json!({"netd.allow-from": "192.0.2.0/24, 2001:db8::1", "netd.allow-link-local": "'169.254.7.7'"});
        let mut spec: ServiceSpec = serde_json::from_value(json!({"labels": labels})).unwrap();
        apply_labels(&mut spec, None).unwrap();
        assert_eq!(json!(spec.allow_from), json!(["192.0.2.0/24", "2001:db8::1/128"]));
        assert_eq!(named_fields(&spec), json!({"allow_link_local": ["169.254.7.7"]}));
        let stored = spec.clone();
        spec.labels.insert("netd.allow-from".into(), " ".into());
        assert!(apply_labels(&mut spec, Some(&stored)).is_err());
        spec.labels.clear();
        apply_labels(&mut spec, Some(&stored)).unwrap();
        assert!(spec.allow_from.is_empty() && spec.allow_link_local.is_empty());
    }
}
