//! Sets a service's [`HostAccess`] (devices, GPUs, privileges, the host's namespaces) from its `netd.*` labels.
//!
//! Swarm's API has no fields for these settings, so labels are the only way for Docker's clients to ask for them.

use model::{ServiceSpec, spec::HostAccess};

use super::labels::{find_label, joined_service, unquoted};
use crate::{Error, Result};

/// Parses a label's value into its field. An empty value restores the default.
type Setter = fn(&mut HostAccess, &str) -> Result<(), model::spec::AccessError>;

/// The spellings of each label, and its setter. The spellings follow the key of a Compose file and the flag.
const LABELS: [(&[&str], Setter); 7] = [
    (&["netd.devices", "netd.device"], HostAccess::set_devices),
    (&["netd.gpus"], HostAccess::set_gpus),
    (&["netd.privileged"], HostAccess::set_privileged),
    (&["netd.shm-size", "netd.shm_size"], HostAccess::set_shm_size),
    (&["netd.pid"], |access, text| access.set_pid(unless_joined(text))),
    (&["netd.ipc"], |access, text| access.set_ipc(unless_joined(text))),
    (&["netd.runtime"], HostAccess::set_runtime),
];

/// Applies the labels that are new, changed or removed compared with `stored`.
///
/// Unchanged labels are skipped, so that a redeployment does not undo a change that netctl made to the field.
pub(super) fn apply_labels(spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) -> Result<()> {
    for (keys, set) in LABELS {
        let wanted = find_label(spec, keys);
        if wanted != stored.and_then(|stored| find_label(stored, keys)) {
            let (key, text) = wanted.unwrap_or_default();
            set(&mut spec.host_access, unquoted(text.trim()))
                .map_err(|why| Error::invalid_argument(format!("label {key}: {why}")))?;
        }
    }
    Ok(())
}

/// Maps `service:NAME` to the default: joining another service's namespace gives no access to the host.
fn unless_joined(text: &str) -> &str {
    if joined_service(text).is_some() { "" } else { text }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn labels_give_and_take_host_access_and_leave_netctls_alone() {
        let mut spec: ServiceSpec = serde_json::from_value(json!({
            "labels": {"netd.devices": "/dev/fuse,\r\n a.b/c=d\n", "netd.privileged": "\"True\"", "netd.ipc": "host"},
            "run": {"container_labels": {"netd.shm_size": "1 kb", "netd.ipc": "none"}},
            "host_access": {"runtime": "crun"},
        }))
        .unwrap();
        apply_labels(&mut spec, None).unwrap();
        assert_eq!(
            json!(spec.host_access),
            json!({"devices": ["/dev/fuse", "a.b/c=d"], "privileged": true, "ipc": "host", "shm_size": 1024, "runtime": "crun"})
        );
        spec.host_access.shm_size = 7;
        let stored = spec.clone();
        spec.labels.clear();
        apply_labels(&mut spec, Some(&stored)).unwrap();
        assert_eq!(
            json!(spec.host_access),
            json!({"ipc": "none", "shm_size": 7, "runtime": "crun"})
        );
        spec.labels.insert("netd.pid".into(), "container:db".into());
        let refusal = apply_labels(&mut spec, None).unwrap_err();
        assert!(
            refusal.message.contains("label netd.pid: a task cannot join"),
            "{refusal:?}"
        );
    }
}
