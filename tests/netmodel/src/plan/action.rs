//! The things that an operator does to a cluster.

use std::fmt;

use crate::spec::Node;
use crate::spec::machines::FIREWALL_HOST;

#[derive(Debug, Clone)]
pub enum Action {
    /// The words after `netctl`. None of them contains a space, and `''` is an empty one.
    Netctl(String),
    /// The same, for an update that is meant to fail and roll back.
    FailingUpdate(String),
    /// Adds or removes the rules in `DOCKER-USER`.
    SetBan(bool),
    /// Kills netd, and starts it again at once.
    KillDaemon(Node),
    StopDaemon(Node, Signal),
    StartDaemon(Node),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Terminate,
    Kill,
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Signal::Terminate => "SIGTERM",
            Signal::Kill => "SIGKILL",
        })
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Netctl(command) | Action::FailingUpdate(command) => write!(f, "netctl {command}"),
            Action::SetBan(true) => write!(f, "# ban the neighbour in DOCKER-USER on {FIREWALL_HOST}"),
            Action::SetBan(false) => write!(f, "# flush DOCKER-USER on {FIREWALL_HOST}"),
            Action::KillDaemon(node) => write!(f, "# kill netd on {node}, and start it again"),
            Action::StopDaemon(node, signal) => write!(f, "# stop netd on {node} with {signal}"),
            Action::StartDaemon(node) => write!(f, "# start netd on {node}"),
        }
    }
}
