//! Collects the parts of a support bundle, by running netctl and the host's tools concurrently.
//!
//! A part that fails does not stop the others, because the bundle matters most when netd is down.

use std::{path::Path, process::Stdio, time::Duration};

use netd_client::{Client, Target};
use tokio::{process::Command, task::JoinSet};

use crate::{commands::lab, progress::Progress};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(45);

/// The name of each part, and the arguments with which netctl prints it.
const NETCTL_COMMANDS: &[(&str, &str)] = &[
    ("netctl-version.txt", "--version"),
    ("status.json", "status -o json"),
    ("status.txt", "status"),
    ("doctor.json", "doctor -o json"),
    ("cluster.json", "cluster inspect -o json"),
    ("members.json", "cluster members -o json"),
    ("tasks.json", "task ls -o json"),
    ("endpoints.json", "endpoint ls -o json"),
    ("events.txt", "events --no-follow"),
];

/// Commands of the node's host. None of them changes anything or prints keys, as `ip xfrm state` would.
const HOST_COMMANDS: &[(&str, &str)] = &[
    ("host/uname.txt", "uname -a"),
    ("host/os-release.txt", "cat /etc/os-release"),
    ("host/modules.txt", "cat /proc/modules"),
    ("host/memory.txt", "cat /proc/meminfo"),
    ("host/disks.txt", "df -hl"),
    ("host/addresses.txt", "ip -details -statistics address"),
    ("host/routes.txt", "ip route show table all"),
    ("host/rules.txt", "ip rule"),
    ("host/rules6.txt", "ip -6 rule"),
    ("host/neighbours.txt", "ip neighbour"),
    ("host/listeners.txt", "ss -lntup"),
    ("host/nftables.txt", "nft list ruleset"),
    ("host/iptables.txt", "iptables-legacy-save"),
    ("host/ip6tables.txt", "ip6tables-legacy-save"),
    (
        "host/sysctls.txt",
        "sysctl -a -r forward|rp_filter|gc_thresh|conntrack_(max|count)|local_.*port",
    ),
    (
        "logs/journal.txt",
        "journalctl --no-pager -o short-iso-precise -n 20000 -u netd*",
    ),
];

/// Log files of a host in `netctl lab`, whose daemons do not write to the journal.
const LAB_LOGS: &[(&str, &str)] = &[
    ("logs/netd.txt", "/run/netd.log"),
    ("logs/netd-run.txt", "/run/netd-run.log"),
];

/// Returns the name of each part, and its text or the reason why it is missing.
pub(super) async fn read_all(client: &Client, progress: &mut Progress) -> Vec<(&'static str, Result<String, String>)> {
    progress.set_status("reading the cluster, the host and the logs");
    let socket = client.target();
    let mut shares_login = true;
    let mut commands = Vec::new();
    let mut parts = Vec::new();
    for (part, words) in NETCTL_COMMANDS {
        let mut netctl = build_command(&format!("/proc/self/exe {words}"));
        netctl.env(netd_client::SOCKET_ENV, socket.to_string());
        shares_login = shares_login && client.share_login(&mut netctl).await;
        if shares_login {
            parts.push((*part, capture_output(netctl).await));
        } else {
            commands.push((*part, netctl));
        }
    }

    let is_on_this_host = matches!(socket, Target::Unix(path) if !path.starts_with(lab::ROOT));
    if is_on_this_host {
        commands.extend(HOST_COMMANDS.iter().map(|(part, words)| (*part, build_command(words))));
        let logs = LAB_LOGS.iter().filter(|(_, file)| Path::new(file).exists());
        commands.extend(logs.map(|(part, file)| (*part, build_command(&format!("tail -n 20000 {file}")))));
        parts.push(("config.toml", read_configuration()));
    } else {
        parts.push(("host", Err("netd runs on another host; make a bundle there".to_owned())));
    }

    let reads = commands
        .into_iter()
        .map(|(part, command)| async move { (part, capture_output(command).await) });
    parts.extend(reads.collect::<JoinSet<_>>().join_all().await);
    parts.sort();
    parts
}

fn build_command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).stdin(Stdio::null()).kill_on_drop(true);
    command
}

async fn capture_output(mut command: Command) -> Result<String, String> {
    let program = command.as_std().get_program().display().to_string();
    let ended = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await;
    let ended = ended.map_err(|_| format!("no answer in {} s", COMMAND_TIMEOUT.as_secs()))?;
    let output = ended.map_err(|e| format!("cannot run {program}: {e}"))?;

    // On a degraded cluster, netctl prints its result and still exits with a failure.
    if output.status.success() || !output.stdout.is_empty() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; "))
    }
}

/// Reads netd's configuration without its comments, where people note passwords.
fn read_configuration() -> Result<String, String> {
    let path = std::env::var("NETD_CONFIG").unwrap_or_else(|_| "/etc/netd/config.toml".to_owned());
    let text = crate::input::read_text(&path).map_err(|e| format!("cannot read {path}: {e}"))?;

    let settings = text
        .lines()
        .filter_map(|line| line.split('#').next())
        .map(str::trim_end);
    Ok(settings
        .filter(|line| !line.is_empty())
        .flat_map(|line| [line, "\n"])
        .collect())
}
