//! Resolves a task's user, groups, capabilities and ulimits on this host. Looking up a name may block.

use std::{ffi::CString, path::PathBuf};

use anyhow::{Context, ensure};
use kernel::isolation::{Capabilities, Credentials, Privileges, own_capabilities};
use model::spec::{RunSpec, Ulimit, linux};
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};

pub(super) fn resolve(run: &RunSpec) -> anyhow::Result<Privileges> {
    let has_user = run.user.is_some() || !run.groups.is_empty();
    let has_capabilities = !run.cap_add.is_empty() || !run.cap_drop.is_empty();
    Ok(Privileges {
        rlimits: run
            .ulimits
            .iter()
            .map(|(name, limit)| rlimit(name, *limit))
            .collect::<Result<_, _>>()?,
        credentials: has_user.then(|| credentials(run)).transpose()?,
        capabilities: has_capabilities
            .then(|| capabilities(run, own_capabilities()))
            .transpose()?,
        no_new_privileges: run.no_new_privileges,
    })
}

/// `None` for a task that names no user.
pub(super) fn home(run: &RunSpec) -> Option<PathBuf> {
    let (_, entry) = user(run.user.as_ref()?.split(':').next()?).ok()?;
    Some(entry.map_or_else(|| "/".into(), |entry| entry.dir))
}

fn credentials(run: &RunSpec) -> anyhow::Result<Credentials> {
    let mut names = run.user.as_deref().unwrap_or("0").splitn(2, ':');
    let (uid, entry) = user(names.next().unwrap_or_default())?;
    let (gid, mut groups) = match (names.next(), entry) {
        (Some(name), _) => (group(name)?, Vec::new()),
        (None, Some(entry)) => (entry.gid, getgrouplist(&CString::new(entry.name)?, entry.gid)?),
        // Docker takes group 0, which here would open files of the host.
        (None, None) => (Gid::from_raw(uid.as_raw()), Vec::new()),
    };
    groups.push(gid);
    for name in &run.groups {
        groups.push(group(name)?);
    }
    groups.sort_by_key(|gid| gid.as_raw());
    groups.dedup();
    Ok(Credentials { uid, gid, groups })
}

/// The kernel takes the highest number for "unchanged".
fn number(name: &str) -> Option<u32> {
    name.parse().ok().filter(|id| *id != u32::MAX)
}

fn user(name: &str) -> anyhow::Result<(Uid, Option<User>)> {
    let failed = || format!("cannot look up the user {name}");
    if let Some(uid) = number(name).map(Uid::from_raw) {
        return Ok((uid, User::from_uid(uid).with_context(failed)?));
    }
    let entry = User::from_name(name).with_context(failed)?;
    let entry =
        entry.with_context(|| format!("there is no user {name}; hint: create it on the node, or give a number"))?;
    Ok((entry.uid, Some(entry)))
}

fn group(name: &str) -> anyhow::Result<Gid> {
    if let Some(gid) = number(name) {
        return Ok(Gid::from_raw(gid));
    }
    let entry = Group::from_name(name).with_context(|| format!("cannot look up the group {name}"))?;
    let gid = entry.map(|entry| entry.gid);
    gid.with_context(|| format!("there is no group {name}; hint: create it on the node, or give a number"))
}

/// Docker's order of precedence, with `own` as the default set.
fn capabilities(run: &RunSpec, own: u64) -> anyhow::Result<Capabilities> {
    let bit = |name: &String| linux::capability_number(name).map_or(0, |number| 1u64 << number);
    let set = |names: &[String]| names.iter().fold(0, |set, name| set | bit(name));
    let all = |names: &[String]| names.iter().any(|name| name.eq_ignore_ascii_case("ALL"));
    for name in &run.cap_add {
        ensure!(
            bit(name) & !own == 0,
            "netd-run itself lacks {name}; hint: leave it out"
        );
    }
    let (added, left) = (set(&run.cap_add), own & !set(&run.cap_drop));
    let (bounding, ambient) = match (all(&run.cap_add), all(&run.cap_drop)) {
        (true, _) => (left, left),
        (false, true) => (added, added),
        (false, false) => (left | added, added),
    };
    Ok(Capabilities { bounding, ambient })
}

fn rlimit(name: &str, limit: Ulimit) -> anyhow::Result<(u8, u64, u64)> {
    let resource = linux::ulimit_number(name).with_context(|| format!("{name} is not a ulimit"))?;
    // -1 becomes RLIM_INFINITY.
    let (soft, hard) = (limit.soft.cast_unsigned(), limit.hard.cast_unsigned());
    if name == "nofile"
        && let Some(most) = kernel::sysctl::read("fs/nr_open")?
    {
        ensure!(
            hard <= most.parse()?,
            "the ulimit nofile={} is above fs.nr_open; hint: use {most} at most",
            limit.hard
        );
    }
    Ok((resource, soft, hard))
}
