//! Does what an operator would, and checks how each command ends.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Lab, Output, eventually};

use super::api::{self, Status};
use super::{MANAGER, REST_LIMIT, host, is_in_guest, machines};
use crate::plan::{Action, Signal};
use crate::spec::{Exit, Node};

/// netctl's exit code for a change that some node lacks, and for tasks that fail.
const NOT_APPLIED: i32 = 3;

/// netd follows a change of the host's firewall within a second. No command waits for that.
const FIREWALL_DELAY: Duration = Duration::from_secs(2);

/// `stopped` is the node whose netd does not run before the action.
pub(super) fn run(lab: &Lab, action: &Action, stopped: Option<Node>) -> Result<Exit> {
    match (action, stopped) {
        (Action::Netctl(command), Some(node)) => return change_without(lab, node, command),
        (Action::Netctl(command), None) => drop(netctl(lab, command)?.ok()?),
        (Action::FailingUpdate(command), _) => {
            let output = netctl(lab, command)?;
            ensure!(
                !output.success() && output.stderr.contains("was rolled back"),
                "the update has not rolled back: {output:?}"
            );
        }
        (Action::SetBan(has_ban), _) => {
            machines::set_ban(lab, *has_ban).map(|()| std::thread::sleep(FIREWALL_DELAY))?
        }
        (Action::KillDaemon(node), _) => {
            host(lab, *node).kill_netd()?;
            start_daemon(lab, *node)?;
        }
        (Action::StopDaemon(node, signal), _) => stop_daemon(lab, *node, *signal)?,
        (Action::StartDaemon(node), _) => start_daemon(lab, *node)?,
    }
    Ok(Exit::Done)
}

fn start_daemon(lab: &Lab, node: Node) -> Result<()> {
    host(lab, node).start_netd()?;
    for observer in lab.nodes().iter().filter(|observer| observer.netd_pid().is_ok()) {
        observer.suspects_nobody(REST_LIMIT)?;
    }
    Ok(())
}

fn stop_daemon(lab: &Lab, node: Node, signal: Signal) -> Result<()> {
    match signal {
        Signal::Terminate => drop(host(lab, node).stop_netd()?),
        Signal::Kill => host(lab, node).kill_netd()?,
    }

    for observer in Node::ALL.into_iter().filter(|other| *other != node) {
        eventually(&format!("{node} to be daemon-down"), REST_LIMIT, || {
            let status: Status = api::get(host(lab, observer), "/v1/status")?;
            Ok(status
                .nodes
                .iter()
                .any(|view| view.hostname == node.to_string() && view.health == "daemon_down"))
        })?;
        host(lab, observer).suspects_nobody(REST_LIMIT)?;
    }
    Ok(())
}

/// Runs a command while netd is stopped on `stopped`. It may fail only by naming that node.
fn change_without(lab: &Lab, stopped: Node, command: &str) -> Result<Exit> {
    // A command that fails waits this long for the node first.
    let timeout = if is_in_guest() { "20s" } else { "8s" };
    let command = match command.split_once(" -- ") {
        Some((flags, program)) => format!("{flags} --timeout {timeout} -- {program}"),
        None => format!("{command} --timeout {timeout}"),
    };
    let output = netctl(lab, &command)?;
    if output.code != NOT_APPLIED {
        return output.ok().map(|_| Exit::Done);
    }

    // A note about the node may precede any error, so only the error itself counts.
    let (_, error) = output.stderr.split_once("error").unwrap_or_default();
    ensure!(
        error.contains(&stopped.to_string()),
        "the error does not name {stopped}: {output:?}"
    );

    let revision = api::get::<Status>(host(lab, MANAGER), "/v1/status")?.revision;
    for node in Node::ALL.into_iter().filter(|node| *node != stopped) {
        eventually(&format!("revision {revision} on {node}"), REST_LIMIT, || {
            Ok(api::get::<Status>(host(lab, node), "/v1/status")?.applied >= revision)
        })?;
    }
    Ok(Exit::NodeLacksChange)
}

fn netctl(lab: &Lab, command: &str) -> Result<Output> {
    let words = command.split(' ').map(|word| if word == "''" { "" } else { word });
    host(lab, MANAGER).run(&Vec::from_iter(["netctl"].into_iter().chain(words)))
}
