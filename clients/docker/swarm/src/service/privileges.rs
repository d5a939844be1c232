//! Converts Swarm's `Privileges` (SELinux, seccomp and AppArmor) to security options, and back.
//!
//! netd stores them as strings in the syntax of `docker run --security-opt`, such as `seccomp=unconfined`.

use model::{api::Payload, spec::RunSpec};

use super::wire::{Privileges, Profile, non_default};
use crate::{Error, Result};

/// Returns the security options for `privileges`. The caller handles `NoNewPrivileges`, which has its own field.
pub(super) fn to_netd(privileges: Privileges) -> Result<Vec<String>> {
    let credential_spec = privileges.credential_spec.unwrap_or_default();
    if credential_spec.values().any(|value| !value.is_empty()) {
        return Err(Error::invalid_argument("a credential spec needs Windows; leave it out"));
    }

    let mut options = Vec::new();
    let selinux = privileges.selinux.unwrap_or_default();
    if selinux.disable {
        options.push("label=disable".to_owned());
    } else {
        let parts = [
            ("user", selinux.user),
            ("role", selinux.role),
            ("type", selinux.kind),
            ("level", selinux.level),
        ];
        for (part, value) in parts {
            if !value.is_empty() {
                options.push(format!("label={part}:{value}"));
            }
        }
    }

    for (module, profile) in [("seccomp", privileges.seccomp), ("apparmor", privileges.app_armor)] {
        let Profile { mode, profile } = profile.unwrap_or_default();
        match (module, mode.as_str()) {
            (_, "" | "default") => {}
            ("seccomp", "unconfined") | ("apparmor", "disabled") => options.push(format!("{module}=unconfined")),
            ("seccomp", "custom") => options.push(format!("seccomp={}", String::from_utf8_lossy(&profile.0))),
            _ => return Err(Error::invalid(format!("invalid {module} mode: {mode:?}"))),
        }
    }
    Ok(options)
}

/// Converts back, and skips the options that Swarm cannot express. Returns `None` if only defaults remain.
pub(super) fn to_swarm(run: &RunSpec) -> Option<Privileges> {
    let mut privileges = Privileges {
        no_new_privileges: run.no_new_privileges,
        ..Privileges::default()
    };
    let profile = |mode: &str, text: &str| {
        Some(Profile {
            mode: mode.into(),
            profile: Payload(text.into()),
        })
    };

    for option in run.security_options.iter().filter_map(|option| option.split_once('=')) {
        match option {
            ("seccomp", "unconfined") => privileges.seccomp = profile("unconfined", ""),
            ("seccomp", text) => privileges.seccomp = profile("custom", text),
            ("apparmor", "unconfined") => privileges.app_armor = profile("disabled", ""),
            ("label", label) => {
                let selinux = privileges.selinux.get_or_insert_default();
                match label.split_once(':') {
                    Some(("user", value)) => selinux.user = value.into(),
                    Some(("role", value)) => selinux.role = value.into(),
                    Some(("type", value)) => selinux.kind = value.into(),
                    Some(("level", value)) => selinux.level = value.into(),
                    _ => selinux.disable |= label == "disable",
                }
            }
            _ => {}
        }
    }
    non_default(privileges)
}
