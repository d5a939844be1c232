//! The words and colours in which tables and messages show roles, node health and task states.

use model::{api::NodeHealth, intent::Role};

use crate::output::{Cell, Tone};

pub(crate) fn health_cell(health: NodeHealth) -> Cell {
    match health {
        NodeHealth::Ready => Cell::toned("ready", Tone::Good),
        NodeHealth::DaemonDown => Cell::toned("daemon-down", Tone::Warn),
        NodeHealth::Down => Cell::toned("down", Tone::Bad),
        NodeHealth::Unknown => Cell::toned("unknown", Tone::Warn),
    }
}

pub(crate) fn role_word(role: Role) -> &'static str {
    match role {
        Role::Manager => "manager",
        Role::Worker => "worker",
    }
}
