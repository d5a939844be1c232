//! The words and colours in which tables and messages show roles, node health and task states.

use model::{
    api::{NodeHealth, TaskState},
    intent::Role,
};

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

pub(crate) fn state_word(state: TaskState) -> &'static str {
    match state {
        TaskState::New => "new",
        TaskState::Assigned => "assigned",
        TaskState::Accepted => "accepted",
        TaskState::Preparing => "preparing",
        TaskState::Ready => "ready",
        TaskState::Starting => "starting",
        TaskState::Running => "running",
        TaskState::Complete => "complete",
        TaskState::Shutdown => "shutdown",
        TaskState::Failed => "failed",
        TaskState::Rejected => "rejected",
        TaskState::Orphaned => "orphaned",
    }
}
