//! Checks whether this process has the privileges that netd needs. Being root is not enough: in a
//! container, root often lacks them.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path};

use model::problem::Explain;
use nix::{
    errno::Errno,
    sched::{CloneFlags, unshare},
};

use crate::bpf::ipvs_flows;

/// `PROC_USER_INIT_INO` of include/linux/proc_ns.h.
const INITIAL_USER_NAMESPACE: u64 = 0xefff_fffd;

/// Why the kernel refuses netd. Each variant names the refused action.
#[derive(Debug, thiserror::Error)]
pub enum Denial {
    #[error("this host is an unprivileged {kind}, whose root may not {action}")]
    UserNamespace { kind: String, action: &'static str },
    #[error("netd runs in a restricted {kind}, where it may not {action}")]
    Container { kind: String, action: &'static str },
    #[error("netd may not {0}")]
    Restricted(&'static str),
}

impl Explain for Denial {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::UserNamespace { .. } => Some("run netd in a virtual machine, or on the container's host".to_owned()),
            Self::Container { .. } => Some("run netd in a virtual machine, or on the container's host".to_owned()),
            Self::Restricted(_) => Some(
                "give it the capabilities and system calls of the packaged netd.service, and look for denials of \
                 SELinux or AppArmor"
                    .to_owned(),
            ),
        }
    }
}

/// Tries to load a BPF program and to create a namespace, and explains a refusal. Leaves nothing behind.
///
/// Call it before other probes, which cannot tell a refusal from a missing feature.
pub fn check() -> Result<(), Denial> {
    let Some(action) = refused_action() else { return Ok(()) };

    let kind = container_manager().map(|name| format!("container ({name})"));
    if fs::metadata("/proc/self/ns/user").is_ok_and(|namespace| namespace.ino() != INITIAL_USER_NAMESPACE) {
        let kind = kind.unwrap_or_else(|| "container (a user namespace)".to_owned());
        return Err(Denial::UserNamespace { kind, action });
    }
    Err(kind.map_or(Denial::Restricted(action), |kind| Denial::Container { kind, action }))
}

fn refused_action() -> Option<&'static str> {
    if ipvs_flows::empty_program().is_err_and(|e| e.kind() == io::ErrorKind::PermissionDenied) {
        return Some("load eBPF programs, which both data paths need");
    }

    // The new namespace ends with its thread.
    let trial = std::thread::Builder::new()
        .spawn(|| unshare(CloneFlags::CLONE_NEWNET))
        .ok()?;
    matches!(trial.join(), Ok(Err(Errno::EPERM | Errno::EACCES))).then_some("make network namespaces")
}

/// Returns the name of the container manager, such as `lxc`, from the places that systemd-detect-virt(1)
/// reads.
fn container_manager() -> Option<String> {
    let name = fs::read_to_string("/run/systemd/container")
        .ok()
        .or_else(container_variable_of_init);
    match name {
        Some(name) => Some(format!("{:.40}", name.trim())),
        None if Path::new("/.dockerenv").exists() => Some("docker".to_owned()),
        None => None,
    }
}

fn container_variable_of_init() -> Option<String> {
    let variables = fs::read_to_string("/proc/1/environ").ok()?;
    variables
        .split('\0')
        .find_map(|variable| variable.strip_prefix("container="))
        .map(str::to_owned)
}
