//! `Privileges` as the security options of a container, and back.

use model::{api::Payload, spec::RunSpec};

use super::wire::{Privileges, Profile, given};
use crate::{Error, Result};

pub(super) fn to_netd(privileges: Privileges) -> Result<Vec<String>> {
    if privileges
        .credential_spec
        .iter()
        .flatten()
        .any(|(_, value)| !value.is_empty())
    {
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
        options.extend(
            parts
                .into_iter()
                .filter_map(|(part, value)| Some(format!("label={part}:{}", given(value)?))),
        );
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
    given(privileges)
}
