//! Resolves a task's user, groups, capabilities and ulimits on this host. Looking up a name may block.

use std::{ffi::CString, path::PathBuf};

use anyhow::{Context, ensure};
use kernel::isolation::{Capabilities, Credentials, Privileges, own_capabilities};
use model::spec::{RunSpec, Ulimit, linux};
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};

/// Returns the privileges to start a process task with. Whatever `run` does not set is inherited from netd-run.
pub(super) fn resolve(run: &RunSpec) -> anyhow::Result<Privileges> {
    let has_user = run.user.is_some() || !run.groups.is_empty();
    let has_capabilities = !run.cap_add.is_empty() || !run.cap_drop.is_empty();
    Ok(Privileges {
        rlimits: run
            .ulimits
            .iter()
            .map(|(name, limit)| resolve_rlimit(name, *limit))
            .collect::<Result<_, _>>()?,
        credentials: has_user.then(|| credentials(run)).transpose()?,
        capabilities: has_capabilities
            .then(|| capabilities(run, own_capabilities()))
            .transpose()?,
        no_new_privileges: run.no_new_privileges,
    })
}

/// Returns the home directory of the task's user, or `None` if it names no user or an unknown one.
pub(super) fn home(run: &RunSpec) -> Option<PathBuf> {
    let (_, entry) = look_up_user(run.user.as_ref()?.split(':').next()?).ok()?;
    Some(entry.map_or_else(|| "/".into(), |entry| entry.dir))
}

/// Resolves `USER[:GROUP]` and the additional groups.
fn credentials(run: &RunSpec) -> anyhow::Result<Credentials> {
    let mut names = run.user.as_deref().unwrap_or("0").splitn(2, ':');
    let (uid, entry) = look_up_user(names.next().unwrap_or_default())?;
    let (gid, mut groups) = match (names.next(), entry) {
        (Some(name), _) => (look_up_group(name)?, Vec::new()),
        (None, Some(entry)) => (entry.gid, getgrouplist(&CString::new(entry.name)?, entry.gid)?),
        // For a uid without an entry Docker takes group 0, which here would give access to files of the host.
        (None, None) => (Gid::from_raw(uid.as_raw()), Vec::new()),
    };

    groups.push(gid);
    for name in &run.groups {
        groups.push(look_up_group(name)?);
    }
    groups.sort_by_key(|gid| gid.as_raw());
    groups.dedup();
    Ok(Credentials { uid, gid, groups })
}

/// Parses a numeric id. Rejects the highest one, which the kernel takes for "leave unchanged".
fn parse_id(name: &str) -> Option<u32> {
    name.parse().ok().filter(|id| *id != u32::MAX)
}

fn look_up_user(name: &str) -> anyhow::Result<(Uid, Option<User>)> {
    let failed = || format!("cannot look up the user {name}");
    if let Some(uid) = parse_id(name).map(Uid::from_raw) {
        return Ok((uid, User::from_uid(uid).with_context(failed)?));
    }
    let entry = User::from_name(name).with_context(failed)?;
    let entry =
        entry.with_context(|| format!("there is no user {name}; hint: create it on the node, or give a number"))?;
    Ok((entry.uid, Some(entry)))
}

fn look_up_group(name: &str) -> anyhow::Result<Gid> {
    if let Some(gid) = parse_id(name) {
        return Ok(Gid::from_raw(gid));
    }
    let entry = Group::from_name(name).with_context(|| format!("cannot look up the group {name}"))?;
    let gid = entry.map(|entry| entry.gid);
    gid.with_context(|| format!("there is no group {name}; hint: create it on the node, or give a number"))
}

/// Applies `cap_add` and `cap_drop` in Docker's order of precedence. `available`, the set of netd-run itself,
/// is the default.
fn capabilities(run: &RunSpec, available: u64) -> anyhow::Result<Capabilities> {
    for name in &run.cap_add {
        ensure!(
            capability_bit(name) & !available == 0,
            "netd-run itself lacks {name}; hint: leave it out"
        );
    }

    let added = capability_set(&run.cap_add);
    let remaining = available & !capability_set(&run.cap_drop);
    let (bounding, ambient) = match (includes_all(&run.cap_add), includes_all(&run.cap_drop)) {
        (true, _) => (remaining, remaining),
        (false, true) => (added, added),
        (false, false) => (remaining | added, added),
    };
    Ok(Capabilities { bounding, ambient })
}

/// Returns 0 for a name that is no single capability, such as `ALL`.
fn capability_bit(name: &str) -> u64 {
    linux::capability_number(name).map_or(0, |number| 1u64 << number)
}

fn capability_set(names: &[String]) -> u64 {
    names.iter().fold(0, |set, name| set | capability_bit(name))
}

fn includes_all(names: &[String]) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case("ALL"))
}

/// Returns the resource's number, and its soft and hard limits.
fn resolve_rlimit(name: &str, limit: Ulimit) -> anyhow::Result<(u8, u64, u64)> {
    let resource = linux::ulimit_number(name).with_context(|| format!("{name} is not a ulimit"))?;
    // -1 becomes RLIM_INFINITY.
    let soft = limit.soft.cast_unsigned();
    let hard = limit.hard.cast_unsigned();

    if name == "nofile"
        && let Some(max) = kernel::sysctl::read("fs/nr_open")?
    {
        ensure!(
            hard <= max.parse()?,
            "the ulimit nofile={} is above fs.nr_open; hint: use {max} at most",
            limit.hard
        );
    }
    Ok((resource, soft, hard))
}
