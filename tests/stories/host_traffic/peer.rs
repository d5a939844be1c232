//! Runs `peer.py`, whose first lines list its verbs, on a host or in one of its namespaces.

use std::time::Duration;

use anyhow::Result;
use lab::{Host, Process};

pub(super) const LIMIT: Duration = Duration::from_secs(60);

fn command<'a>(netns: Option<&'a str>, words: &'a str) -> Vec<&'a str> {
    let mut argv = netns.map_or(Vec::new(), |name| vec!["ip", "netns", "exec", name]);
    argv.extend(["python3", "-S", "-c", include_str!("peer.py")]);
    argv.extend(words.split(' '));
    argv
}

/// Runs a verb that must succeed, and returns its output.
pub(super) fn call(host: &Host, netns: Option<&str>, words: &str) -> Result<String> {
    Ok(host.run(&command(netns, words))?.ok()?.stdout)
}

/// Starts `serve` or `hold`, and waits until it is ready.
pub(super) fn start(host: &Host, netns: Option<&str>, words: &str) -> Result<Process> {
    let name = format!("{}-{}", netns.unwrap_or("host"), words.replace(' ', "-"));
    let mut process = host.spawn(&name, &command(netns, words))?;
    process.line("ready", LIMIT)?;
    Ok(process)
}
