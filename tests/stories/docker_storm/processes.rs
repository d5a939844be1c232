//! Reads tasks and the daemons' resources from `/proc`. That needs no word of netd, and works while it is down.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lab::Host;

use super::judges::Usage;

#[derive(Debug)]
pub(super) struct Task {
    /// Such as `web.1`.
    pub id: String,
    pub service: String,
    pub node: String,
    /// Its variable `RELEASE`, which only the servers have.
    pub release: Option<String>,
    /// Its first process, as its host numbers them.
    pub pid: String,
    pub netns: PathBuf,
    pub addresses: BTreeSet<IpAddr>,
}

/// One task for each network and mount namespace with a process of a task.
pub(super) fn running_tasks(host: &Host) -> Vec<Task> {
    let mut tasks = BTreeMap::new();
    for entry in fs::read_dir(host.path_from_outside("/proc"))
        .into_iter()
        .flatten()
        .flatten()
    {
        if let Some(task) = task_of(host, &entry.path())
            && let Ok(mounts) = fs::read_link(entry.path().join("ns/mnt"))
        {
            tasks.entry((task.netns.clone(), mounts)).or_insert(task);
        }
    }
    tasks.into_values().collect()
}

fn task_of(host: &Host, process: &Path) -> Option<Task> {
    let read = |file| fs::read_to_string(process.join(file)).ok();
    let environment = read("environ")?;
    let variable = |prefix| {
        environment
            .split('\0')
            .find_map(|v| v.strip_prefix(prefix))
            .map(str::to_owned)
    };
    let netns = fs::read_link(process.join("ns/net")).ok()?;
    // A starting process has not left its host's namespace yet.
    if netns == fs::read_link(host.path_from_outside("/proc/1/ns/net")).ok()? {
        return None;
    }
    Some(Task {
        id: variable("NETD_TASK=")?,
        service: variable("NETD_SERVICE=")?,
        node: host.name().to_owned(),
        release: variable("RELEASE="),
        pid: process.file_name()?.to_str()?.to_owned(),
        netns,
        addresses: addresses(&read("net/fib_trie")?, &read("net/if_inet6")?),
    })
}

/// The private addresses of a namespace.
fn addresses(fib_trie: &str, if_inet6: &str) -> BTreeSet<IpAddr> {
    let v4 = fib_trie
        .split("|-- ")
        .filter(|leaf| leaf.starts_with("10.") && leaf.contains("/32 host LOCAL"))
        .filter_map(|leaf| leaf.lines().next()?.parse().ok());
    let v6 = if_inet6
        .lines()
        .filter_map(|line| u128::from_str_radix(line.get(..32)?, 16).ok().map(Ipv6Addr::from))
        .filter(Ipv6Addr::is_unique_local);
    v4.chain(v6.map(IpAddr::V6)).collect()
}

pub(super) fn usage(pid: u32) -> Result<Usage> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let files = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    let gossip = gossip_links(pid)?;
    Ok(Usage {
        kib: line.context("no RssAnon")?.trim_end_matches("kB").trim().parse()?,
        files: files
            .filter_map(|file| fs::read_link(file.path()).ok())
            .filter(|file| !gossip.contains(file))
            .collect(),
    })
}

/// Gossip keeps one connection to each peer and one from it, from their first use on. A second one would be a leak.
fn gossip_links(pid: u32) -> Result<BTreeSet<PathBuf>> {
    const PORT: &str = ":1F0A";
    const ESTABLISHED: &str = "01";
    let table = |name| fs::read_to_string(format!("/proc/{pid}/net/{name}"));
    let tables = table("tcp")? + &table("tcp6")?;
    let mut links = BTreeMap::new();
    for line in tables.lines() {
        if let [_, local, remote, ESTABLISHED, _, _, _, _, _, inode, ..] = Vec::from_iter(line.split_whitespace())[..]
            && (local.ends_with(PORT) || remote.ends_with(PORT))
        {
            let key = (remote.split(':').next(), remote.ends_with(PORT));
            links.insert(key, PathBuf::from(format!("socket:[{inode}]")));
        }
    }
    Ok(links.into_values().collect())
}
