//! Validates the form of a service's [`RunSpec`] and limits: image, user, mounts, sysctls and the like.
//!
//! A task is a container if the service has an image, and otherwise a plain process. The runner that starts it checks
//! the parts that depend on a node.

use std::collections::BTreeSet;

use model::{
    ServiceSpec,
    spec::{Limits, Mount, MountKind, Probe, RunSpec, linux, template},
};

use super::CommandRefusal;
use crate::{files::template::sample, stored::RaisedLimits};

/// Bytes: `PATH_MAX` and `NAME_MAX` of linux/limits.h.
const MAX_PATH: usize = 4096;
const MAX_NAME: usize = 255;
/// Docker's smallest memory limit, in bytes.
const MIN_MEMORY: u64 = 6 << 20;
/// The kernel's smallest quota is 1 ms in a period of 100 ms.
const MIN_CPU_MILLI: u64 = 10;
/// `PID_MAX_LIMIT` of linux/threads.h.
const MAX_PIDS: u64 = 4 << 20;

type CheckResult = Result<(), CommandRefusal>;

/// Refuses with a formatted message and a hint unless the condition holds.
macro_rules! require {
    ($holds:expr, $message:literal, $hint:expr) => {
        let holds: bool = $holds;
        if !holds {
            return Err(CommandRefusal::invalid(format!($message), $hint));
        }
    };
}

/// Validates a service's `run` and limits. The API calls this too, so that it asks no node about a malformed
/// specification.
pub fn check_run(spec: &ServiceSpec, limits: RaisedLimits) -> Result<(), CommandRefusal> {
    check_limits(spec)?;
    let Some(run) = spec.run.as_deref() else {
        return Ok(());
    };

    if let Some((flag, count)) = find_long_list(run, limits.list_entries) {
        let message = format!("{flag} has {count} values; the maximum is {}", limits.list_entries);
        return Err(CommandRefusal::invalid(message, format!("use fewer {flag}")));
    }
    check_command(run)?;
    check_privileges(run)?;
    check_kernel_settings(run)?;
    check_name_resolution(run)?;
    check_engine_settings(run)?;
    check_host_network(spec)?;

    let mut targets = BTreeSet::new();
    for mount in &run.mounts {
        check_mount(mount, run.image.is_some())?;
        let target = &mount.target;
        require!(
            targets.insert(path_components(target)),
            "two mounts have the target {target}",
            "give each --mount its own target"
        );
    }

    if run.image.is_none() && spec.runner.is_none() {
        check_process(run)?;
    }
    Ok(())
}

fn is_unset_or_at_least(limit: u64, minimum: u64) -> bool {
    limit == 0 || limit >= minimum
}

fn check_limits(spec: &ServiceSpec) -> CheckResult {
    let Limits {
        cpu_milli,
        memory,
        pids,
    } = spec.limits;
    let reserve = spec.placement.reserve;

    require!(
        is_unset_or_at_least(memory, MIN_MEMORY),
        "the memory limit of {memory} bytes is below the minimum, 6M",
        "--limit-memory 512M"
    );
    require!(
        is_unset_or_at_least(cpu_milli, MIN_CPU_MILLI),
        "the CPU limit 0.00{cpu_milli} is below the minimum, 0.01",
        "--limit-cpu 0.5"
    );
    require!(
        pids <= MAX_PIDS,
        "the limit of {pids} processes is above the maximum, {MAX_PIDS}",
        "--limit-pids 1000"
    );
    require!(
        is_unset_or_at_least(memory, reserve.memory),
        "the memory limit of {memory} bytes is below the reservation",
        "raise --limit-memory, or lower --reserve-memory"
    );
    Ok(())
}

/// Returns the flag and the length of the first list that has more than `max` entries.
pub(super) fn find_long_list(run: &RunSpec, max: usize) -> Option<(&'static str, usize)> {
    let lengths = [
        ("--group", run.groups.len()),
        ("--mount", run.mounts.len()),
        ("--cap-add", run.cap_add.len()),
        ("--cap-drop", run.cap_drop.len()),
        ("--sysctl", run.sysctls.len()),
        ("--host", run.hosts.values().map(Vec::len).sum()),
        ("--dns", run.dns.len()),
        ("--dns-search", run.dns_search.len()),
        ("--dns-option", run.dns_options.len()),
        ("--container-label", run.container_labels.len()),
        ("--log-opt", run.log_options.len()),
        ("--security-opt", run.security_options.len()),
    ];
    lengths.into_iter().find(|(_, count)| *count > max)
}

/// Whether `text` has only letters, digits and characters of `extra_chars`.
fn is_word(text: &str, extra_chars: &str) -> bool {
    (1..=MAX_NAME).contains(&text.len())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
}

fn is_absolute(path: &str) -> bool {
    path.starts_with('/') && path.len() < MAX_PATH && !path.contains('\0')
}

fn path_components(path: &str) -> Vec<&str> {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).collect()
}

fn check_command(run: &RunSpec) -> CheckResult {
    if let Some(image) = &run.image {
        let is_valid = image.splitn(2, '@').all(|part| is_word(part, "._-/:[]")) && !image.contains("..");
        require!(is_valid, "{image:?} is not the name of an image", "--image nginx:1.27");
    }
    for word in run.entrypoint.iter().flatten() {
        require!(
            !word.contains('\0'),
            "the entry point {word:?} has a NUL character",
            "remove that character"
        );
    }
    if let Some(path) = &run.workdir {
        require!(
            is_absolute(path),
            "the working directory {path:?} is not an absolute path",
            "--workdir /srv"
        );
    }
    if let Some(signal) = &run.stop_signal {
        require!(
            linux::signal_number(signal).is_some(),
            "{signal:?} is not a signal",
            "--stop-signal SIGQUIT"
        );
    }
    Ok(())
}

fn is_user_or_group(name: &str) -> bool {
    if name.bytes().all(|byte| byte.is_ascii_digit()) {
        // Docker's range. The kernel takes 2^32 - 1 for "unchanged", which would leave the task to root.
        name.parse::<i32>().is_ok()
    } else {
        is_word(name, "._-@$\\ ") && !name.starts_with('-')
    }
}

fn check_privileges(run: &RunSpec) -> CheckResult {
    if let Some(user) = &run.user {
        require!(
            user.splitn(2, ':').all(is_user_or_group),
            "{user:?} is not USER or USER:GROUP, by name or by a number below 2^31",
            "--user 1000:1000"
        );
    }
    for group in &run.groups {
        require!(
            is_user_or_group(group),
            "{group:?} is not a group's name or a number below 2^31",
            "--group 1000"
        );
    }

    for name in run.cap_add.iter().chain(&run.cap_drop) {
        let known = name.eq_ignore_ascii_case("ALL") || linux::capability_number(name).is_some();
        require!(
            known,
            "{name:?} is not a capability",
            "use ALL or a name of capabilities(7), such as NET_ADMIN"
        );
    }
    Ok(())
}

fn check_kernel_settings(run: &RunSpec) -> CheckResult {
    for (name, limit) in &run.ulimits {
        require!(
            linux::ulimit_number(name).is_some(),
            "{name:?} is not a ulimit",
            format!("use one of: {}", linux::ULIMITS)
        );

        // -1 means unlimited, so it must compare as the largest value.
        let soft = limit.soft;
        let hard = limit.hard;
        require!(
            soft.min(hard) >= -1 && soft.cast_unsigned() <= hard.cast_unsigned(),
            "the ulimit {name}={soft}:{hard} is below -1, or its soft limit is above the hard one",
            format!("--ulimit {name}=1024:4096")
        );
    }

    for (key, value) in &run.sysctls {
        require!(
            linux::sysctl_namespace(key).is_some(),
            "the sysctl {key:?} does not belong to a task's own namespaces",
            "set it on the hosts; tasks have net.*, fs.mqueue.*, kernel.msg*, kernel.sem, kernel.shm* and kernel.domainname"
        );
        let is_valid = (1..MAX_PATH).contains(&value.len()) && !value.contains(['\0', '\n']);
        require!(
            is_valid,
            "the value {value:?} of the sysctl {key} is not one line of text",
            format!("--sysctl {key}=1")
        );
    }
    Ok(())
}

fn check_engine_settings(run: &RunSpec) -> CheckResult {
    let score = run.oom_score_adj;
    require!(
        (-1000..=1000).contains(&score),
        "the OOM score {score} is outside -1000 to 1000",
        "--oom-score-adj 500"
    );
    if let Some(driver) = &run.log_driver {
        require!(
            is_word(driver, "._-/:@"),
            "{driver:?} is not the name of a log driver",
            "--log-driver local"
        );
    }
    for option in &run.security_options {
        let (kind, value) = option.split_once('=').unwrap_or_default();
        require!(
            matches!(kind, "seccomp" | "apparmor" | "label") && !value.is_empty(),
            "the security option {option:.64} is not seccomp=, apparmor= or label= with a value",
            "--security-opt apparmor=unconfined"
        );
    }
    Ok(())
}

/// Refuses the settings that need the task's own network namespace.
fn check_host_network(spec: &ServiceSpec) -> CheckResult {
    let connects = spec
        .health
        .as_ref()
        .is_some_and(|health| !matches!(health.probe, Probe::Command(_)));
    for (what, used) in [
        ("a published port", !model::spec::PortList::of(spec).is_empty()),
        (
            "another network",
            spec.networks.iter().any(|name| name.as_str() != "default"),
        ),
        ("a TCP or HTTP health check", connects),
        (
            "a sysctl below net",
            spec.run().sysctls.keys().any(|key| key.starts_with("net.")),
        ),
    ] {
        require!(
            !(used && spec.run().host_network),
            "a service in the host's network cannot have {what}",
            "leave it out, or use --host-network=false"
        );
    }
    Ok(())
}

fn check_name_resolution(run: &RunSpec) -> CheckResult {
    for (name, addresses) in &run.hosts {
        require!(
            is_word(name, "._-") && !addresses.is_empty(),
            "the hosts entry {name:?} is not a host name with an address",
            "--host db:192.0.2.7"
        );
    }
    for domain in &run.dns_search {
        require!(
            is_word(domain, "._-"),
            "{domain:?} is not a search domain",
            "--dns-search corp.example"
        );
    }
    for option in &run.dns_options {
        require!(
            is_word(option, ":_-"),
            "{option:?} is not an option of resolv.conf",
            "--dns-option ndots:2"
        );
    }
    Ok(())
}

fn check_mount(mount: &Mount, is_container: bool) -> CheckResult {
    let Mount { source, target, .. } = mount;
    let below_root =
        is_absolute(target) && !path_components(target).is_empty() && !path_components(target).contains(&"..");
    // The readers of stack files take all of `c:/data` for the target, as Docker's does.
    let hint = match target.as_bytes() {
        [b'a'..=b'z' | b'A'..=b'Z', b':', ..] => {
            "a single letter before a colon is read as a drive of Windows; give the volume a longer name"
        }
        _ => "write it as target=/data",
    };
    require!(
        below_root,
        "the mount target {target:?} is not an absolute path below /",
        hint
    );
    require!(
        template::check(source).is_ok() || (is_container && sample(source).is_ok()),
        "the mount source {source:?} has a bad template",
        "write it as source=data-{{.Slot}}"
    );

    let (is_valid, wanted) = match mount.kind {
        MountKind::Bind => (is_absolute(source), "an absolute path"),
        MountKind::Volume => (source.is_empty() || is_volume_name(source), "the name of a volume"),
        MountKind::Tmpfs => (source.is_empty(), "empty"),
    };
    require!(
        is_valid,
        "the source {source:?} of the mount at {target} must be {wanted}",
        "use type=bind for a path of the host, and type=volume for a name"
    );
    check_mount_options(mount)
}

/// Whether `source` is a valid name of a volume once each `{{ }}` in it is replaced by a letter.
fn is_volume_name(source: &str) -> bool {
    let literal = source
        .split("{{")
        .enumerate()
        .map(|(position, part)| match part.split_once("}}") {
            Some((_, rest)) if position > 0 => rest,
            _ => part,
        });
    let name = literal.collect::<Vec<_>>().join("x");
    is_word(&name, "._-") && name.starts_with(|c: char| c.is_ascii_alphanumeric())
}

fn check_mount_options(mount: &Mount) -> CheckResult {
    let target = &mount.target;
    let has_volume_options =
        mount.no_copy || mount.driver.is_some() || mount.driver_options.len() + mount.labels.len() > 0;
    for (kind, name, used) in [
        (
            MountKind::Bind,
            "bind",
            mount.propagation.is_some() || mount.non_recursive,
        ),
        (
            MountKind::Volume,
            "volume",
            has_volume_options || mount.subpath.is_some(),
        ),
        (
            MountKind::Tmpfs,
            "tmpfs",
            mount.size > 0 || mount.mode.is_some() || mount.exec,
        ),
    ] {
        require!(
            !used || mount.kind == kind,
            "the mount at {target} has an option that needs type={name}",
            "remove the option, or change the type"
        );
    }

    if let Some(text) = &mount.propagation {
        let known = matches!(text.strip_prefix('r').unwrap_or(text), "private" | "slave" | "shared");
        require!(
            known,
            "{text:?} is not a mount propagation",
            "use rprivate, rslave or rshared"
        );
    }
    if let Some(path) = &mount.subpath {
        let inside = !mount.source.is_empty() && !path.starts_with('/') && !path_components(path).contains(&"..");
        require!(
            inside,
            "{path:?} is not a relative path within a named volume",
            "write it as volume-subpath=logs"
        );
    }

    let mode = mount.mode.unwrap_or_default();
    require!(
        mode <= 0o7777,
        "the mode {mode:o} of the tmpfs at {target} is above 7777",
        "write it as tmpfs-mode=1770"
    );
    Ok(())
}

/// Refuses the settings that only containers have.
fn check_process(run: &RunSpec) -> CheckResult {
    for (what, used) in [
        ("an entry point", run.entrypoint.is_some()),
        (
            "shared mount propagation",
            run.mounts.iter().any(has_shared_propagation),
        ),
        ("a volume driver", run.mounts.iter().any(uses_volume_driver)),
        ("volume-subpath", run.mounts.iter().any(|mount| mount.subpath.is_some())),
        ("bind-nonrecursive", run.mounts.iter().any(|mount| mount.non_recursive)),
        ("tmpfs-exec", run.mounts.iter().any(|mount| mount.exec)),
        ("a log driver", run.log_driver.is_some() || !run.log_options.is_empty()),
        ("an open standard input", run.open_stdin),
        ("an OOM score", run.oom_score_adj != 0),
        ("a security option", !run.security_options.is_empty()),
        ("the host's network", run.host_network),
    ] {
        require!(
            !used,
            "{what} needs an image",
            "leave it out, or give the service an image"
        );
    }
    Ok(())
}

fn has_shared_propagation(mount: &Mount) -> bool {
    mount.propagation.as_ref().is_some_and(|mode| mode.ends_with("shared"))
}

fn uses_volume_driver(mount: &Mount) -> bool {
    mount.driver.as_ref().is_some_and(|driver| driver != "local") || !mount.driver_options.is_empty()
}
