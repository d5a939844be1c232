//! Labels for volumes, slow starts, drains, metrics and shared namespaces, which Swarm's API has no fields for.

use std::collections::BTreeSet;

use model::{
    Name, Release, ServiceSpec,
    data_sharing::SHARE_LABEL,
    format::FINISH,
    spec::{MountKind, VolumePolicy},
    units,
};

use super::labels::{joined_service, label, unquoted};
use crate::{Error, Result};

/// The target of the tmpfs follows.
const TMPFS_OWNER: &str = "netd.tmpfs-owner.";

/// Acts only on labels that are new, changed or removed, so that a later change by netctl lasts.
pub(super) fn follow_labels(spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) -> Result<()> {
    let tmpfs = spec.run().mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs);
    let targets = BTreeSet::from_iter(tmpfs.map(|mount| mount.target.clone()));
    spec.fields.tmpfs_owners.retain(|target, _| targets.contains(target));
    let both = stored.into_iter().chain([&*spec]);
    let keys = both.flat_map(|spec| spec.labels.keys().chain(spec.run().container_labels.keys()));
    for key in BTreeSet::from_iter(keys.cloned()) {
        let wanted = label(spec, &[&key]);
        // Release 0.3 stores any label and ignores it. One that protects data must not stay without effect.
        let is_ignored = match key.as_str() {
            "netd.volumes" => spec.fields.volumes.is_none(),
            "netd.allow-from" => spec.traffic.allow_from.is_empty(),
            "netd.stop-when-cut-off" => spec.fields.stop_when_cut_off_ms.is_none(),
            _ => false,
        };
        let is_changed = wanted != stored.and_then(|stored| label(stored, &[&key]));
        let text = wanted.map(|(_, text)| text);
        if is_changed {
            follow_label(spec, &key, text)?;
        } else if is_ignored {
            // A wrong value must not block other changes. `label_warnings` names it.
            let _ = follow_label(spec, &key, text);
        }
    }
    Ok(())
}

/// `text` is `None` if the label has been removed.
fn follow_label(spec: &mut ServiceSpec, key: &str, text: Option<String>) -> Result<()> {
    let value = unquoted(text.as_deref().unwrap_or_default().trim());
    if key == "netd.allow-from" {
        spec.traffic.allow_from = subnets(if text.is_none() { "all" } else { value })?;
    } else if key == "netd.allow-link-local" {
        spec.fields.allow_link_local =
            model::link_local::parse(value).map_err(|why| Error::invalid_argument(format!("label {key}: {why}")))?;
    }
    set(spec, key, value).map_err(|form| {
        let text = text.as_deref().unwrap_or_default();
        Error::invalid_argument(format!("label {key}: \"{text:.80}\" is not {form}"))
    })
}

/// Takes back the fields that [`follow_labels`] has set for unchanged labels, if a cluster in this `format` would refuse
/// the whole update for them. Returns a warning for each.
pub(super) fn postpone_unchanged(spec: &mut ServiceSpec, stored: &ServiceSpec, format: Release) -> Vec<String> {
    let mut postponed = Vec::new();
    let is_unchanged = |spec: &ServiceSpec, key| label(spec, &[key]) == label(stored, &[key]);

    let volumes_need = if spec.fields.stay_all {
        Release(0, 5)
    } else {
        Release(0, 4)
    };
    if is_unchanged(spec, "netd.volumes") && spec.fields.volumes.is_some() && format < volumes_need {
        spec.fields.volumes = None;
        spec.fields.stay_all = false;
        postponed.push("netd.volumes");
    }

    let stops_when_cut_off = spec.fields.stop_when_cut_off_ms.is_some();
    if is_unchanged(spec, "netd.stop-when-cut-off") && stops_when_cut_off && format < Release(0, 4) {
        spec.fields.stop_when_cut_off_ms = None;
        postponed.push("netd.stop-when-cut-off");
    }

    let warning = |key| format!("the label {key} has no effect until an update after `{FINISH}`");
    postponed.into_iter().map(warning).collect()
}

/// The empty text restores the default. An error names the form that the label takes.
fn set(spec: &mut ServiceSpec, key: &str, text: &str) -> Result<(), &'static str> {
    let fields = &mut spec.fields;
    match (key, text.to_ascii_lowercase().as_str()) {
        ("netd.volumes", text) => {
            fields.volumes = match text {
                "" => None,
                "move" => Some(VolumePolicy::Move),
                "stay" | "stay-all" => Some(VolumePolicy::Stay),
                _ => return Err("move, stay or stay-all"),
            };
            fields.stay_all = text == "stay-all";
        }
        ("netd.stop-when-cut-off", "" | "never") => fields.stop_when_cut_off_ms = None,
        ("netd.stop-when-cut-off", time) => {
            fields.stop_when_cut_off_ms = Some(units::parse_time(time).ok_or("a time such as 30s, or never")?)
        }
        ("netd.slow-start", text) => fields.slow_start = switch(text)?,
        // Nodes read this label themselves, so only its value is checked.
        (SHARE_LABEL, text) => _ = switch(text)?,
        ("netd.read-metrics", text) => fields.read_metrics = switch(text)?,
        ("netd.drain-delay", "") => fields.drain_delay_ms = 0,
        ("netd.drain-delay", text) => fields.drain_delay_ms = time(text)?,
        ("netd.drain-timeout", "") => spec.drain_timeout_ms = ServiceSpec::default().drain_timeout_ms,
        ("netd.drain-timeout", text) => spec.drain_timeout_ms = time(text)?,
        ("netd.network", "") => fields.joins.network = None,
        ("netd.network", text) => fields.joins.network = Some(partner(text)?.ok_or("service:NAME")?),
        // Their other values are host access.
        ("netd.pid", text) => fields.joins.pid = partner(text)?,
        ("netd.ipc", text) => fields.joins.ipc = partner(text)?,
        _ => match key.strip_prefix(TMPFS_OWNER) {
            Some(target) if text.is_empty() => _ = fields.tmpfs_owners.remove(target),
            Some(target) => {
                _ = fields
                    .tmpfs_owners
                    .insert(target.into(), owner(text).ok_or("UID:GID in numbers")?)
            }
            None => {}
        },
    }
    Ok(())
}

fn switch(text: &str) -> Result<bool, &'static str> {
    match text {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" | "" => Ok(false),
        _ => Err("true or false"),
    }
}

fn time(text: &str) -> Result<u64, &'static str> {
    units::parse_time(text).ok_or("a time such as 20s")
}

fn subnets(text: &str) -> Result<BTreeSet<ipnet::IpNet>> {
    if text.eq_ignore_ascii_case("all") {
        return Ok(BTreeSet::new());
    }
    // An unset variable in a stack file must not open the ports.
    if text.split(',').all(|word| word.trim().is_empty()) {
        return Err(Error::invalid_argument(
            "label netd.allow-from is empty; name subnets, or all",
        ));
    }
    let subnet = |word: &str| {
        let parsed = word
            .parse()
            .or_else(|_| word.parse::<std::net::IpAddr>().map(Into::into));
        parsed.map_err(|_| {
            Error::invalid_argument(format!(
                "label netd.allow-from: \"{word:.80}\" is neither a subnet nor an address"
            ))
        })
    };
    text.split(',').flat_map(str::split_whitespace).map(subnet).collect()
}

fn partner(text: &str) -> Result<Option<Name>, &'static str> {
    joined_service(text)
        .map(str::parse)
        .transpose()
        .or(Err("service:NAME with a valid name"))
}

fn owner(text: &str) -> Option<[u32; 2]> {
    let (user, group) = text.split_once(':')?;
    Some([user.parse().ok()?, group.parse().ok()?])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        follow_labels(&mut spec, None).unwrap();
        let expected = json!({
            "volumes": "stay", "slow_start": true, "stop_when_cut_off_ms": 30_000,
            "joins": {"network": "app_vpn", "pid": "db"}, "tmpfs_owners": {"/Run": [70, 71]},
        });
        assert_eq!(json!(spec.fields), expected);
        spec.fields.stop_when_cut_off_ms = Some(5000);
        let stored = spec.clone();
        spec.labels.clear();
        follow_labels(&mut spec, Some(&stored)).unwrap();
        assert_eq!(json!(spec.fields), json!({"stop_when_cut_off_ms": 5000}));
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
            follow_labels(&mut spec, Some(&stored)).unwrap();
            assert_eq!(json!(spec.fields), expected, "{label}");
        }
    }

    #[test]
    fn a_bad_value_is_refused_with_its_label() {
        for key in [
            "volumes",
            "stop-when-cut-off",
            "slow-start",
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
            let message = follow_labels(&mut spec, None).unwrap_err().message;
            assert!(
                message.contains(&format!("label netd.{key}: \"service:\" is not")),
                "{message}"
            );
        }
    }

    #[test]
    fn an_unchanged_label_waits_for_the_format_that_it_needs() {
        for (value, format, is_postponed) in [
            ("stay", Release(0, 3), true),
            ("stay", Release(0, 4), false),
            ("stay-all", Release(0, 4), true),
            ("stay-all", Release(0, 5), false),
        ] {
            let stored: ServiceSpec = serde_json::from_value(json!({"labels": {"netd.volumes": value}})).unwrap();
            let mut spec = stored.clone();
            follow_labels(&mut spec, Some(&stored)).unwrap();

            let warnings = postpone_unchanged(&mut spec, &stored, format);
            assert_eq!(spec == stored, is_postponed, "{value} in {format}");
            assert_eq!(warnings.len(), usize::from(is_postponed));
        }
    }

    #[test]
    fn labels_name_clients_and_link_local_addresses() {
        let labels = json!({"netd.allow-from": "192.0.2.0/24, 2001:db8::1", "netd.allow-link-local": "'169.254.7.7'"});
        let mut spec: ServiceSpec = serde_json::from_value(json!({"labels": labels})).unwrap();
        follow_labels(&mut spec, None).unwrap();
        assert_eq!(
            json!(spec.traffic.allow_from),
            json!(["192.0.2.0/24", "2001:db8::1/128"])
        );
        assert_eq!(json!(spec.fields), json!({"allow_link_local": ["169.254.7.7"]}));
        let stored = spec.clone();
        spec.labels.insert("netd.allow-from".into(), " ".into());
        assert!(follow_labels(&mut spec, Some(&stored)).is_err());
        spec.labels.clear();
        follow_labels(&mut spec, Some(&stored)).unwrap();
        assert!(spec.traffic.allow_from.is_empty() && spec.fields.allow_link_local.is_empty());
    }
}
