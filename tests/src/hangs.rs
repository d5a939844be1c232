//! Makes a daemon hang from outside, and checks what follows. netd has no switch for that.
#![allow(clippy::disallowed_methods, reason = "what is promised in seconds is measured")]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Host, Process};

use crate::managers::http_within;

/// So long after a leader hangs, another manager must have accepted a change.
pub const TAKEOVER: Duration = Duration::from_secs(15);
/// The status with which a hung netd exits.
const HUNG_STATUS: i32 = 70;
/// The longest wait for a fault to begin, and for the exit that it causes.
const LIMIT: Duration = Duration::from_secs(30);

/// Stops all threads of netd except Raft's, until the returned process is dropped.
pub fn freeze_all_but_raft(host: &Host) -> Result<Process> {
    freeze_all_but(host, "raft")
}

/// Stops the threads of netd whose names do not begin with `spared`, until the returned process is dropped.
pub fn freeze_all_but(host: &Host, spared: &str) -> Result<Process> {
    let pid = pid_in_host(host)?;
    let argv = [
        "/usr/bin/python3",
        "-c",
        include_str!("freeze_threads.py"),
        &pid,
        spared,
    ];
    let mut freezer = host.spawn("freezer", &argv)?;
    freezer.line("frozen", LIMIT)?;
    Ok(freezer)
}

/// netd's pid as its own host numbers it.
pub fn pid_in_host(host: &Host) -> Result<String> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", host.netd_pid()?))?;
    let pid = status
        .lines()
        .find_map(|line| line.strip_prefix("NSpid:")?.split_whitespace().last());
    Ok(pid.context("netd has no pid")?.to_owned())
}

/// Sends a single change to `follower`, whose leader hangs since `hung_at`, and returns the time from then to the answer.
///
/// The client does not retry, so the follower must itself turn to the new leader.
pub fn change_is_accepted_in_time(follower: &Host, hung_at: Instant) -> Result<Duration> {
    let body = r#"{"set": {"task-history-limit": "5"}}"#;
    let answer = http_within(LIMIT, &follower.socket(), "POST", "/v1/cluster/update", None, body)?;
    let took = hung_at.elapsed();

    ensure!(
        answer.0 == 200,
        "{} answered after {took:.1?}: {answer:?}",
        follower.name()
    );
    ensure!(
        took < TAKEOVER,
        "{} accepted a change only after {took:.1?}",
        follower.name()
    );
    Ok(took)
}

/// Waits until netd exits as hung, and checks that its last message names `cause`.
pub fn exits_as_hung(host: &Host, cause: &str) -> Result<()> {
    let ended = host.wait_for_netd(LIMIT)?;
    let log = ended.stdout + &ended.stderr;
    let names_cause = log
        .lines()
        .any(|line| line.contains("netd hangs and exits") && line.contains(cause));
    ensure!(
        ended.code == HUNG_STATUS && names_cause,
        "netd on {} ended with {}, and should have named {cause:?}: {log}",
        host.name(),
        ended.code
    );
    Ok(())
}
