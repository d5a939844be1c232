//! Commands that update a node: the operator's settings, and the machine details that the node reports.
//!
//! Placement depends on both, so each change also places the affected services again.

use model::{NodeId, intent::Machine, spec::Lb};
use netd_util::shell::Word;

use super::{Applied, CommandRefusal, NodeUpdate, State};
use crate::stored::RaisedLimits;

/// Maximum length of an OS or architecture name, in bytes.
const MAX_PLATFORM_BYTES: usize = 64;

impl State {
    /// Changes a node's availability, task limit or labels.
    pub(super) fn update_node(
        &mut self,
        index: u64,
        id: NodeId,
        update: &NodeUpdate,
    ) -> Result<Applied, CommandRefusal> {
        let old = self.node(id)?;
        let limits = RaisedLimits::of(&self.intent);
        let mut new = old.clone();
        new.availability = update.availability.unwrap_or(new.availability);
        new.max_tasks = update.max_tasks.unwrap_or(new.max_tasks);
        for (key, value) in &update.labels {
            check_label(key, value.as_deref(), limits.node_label_bytes)?;
            match value {
                Some(value) => new.labels.insert(key.clone(), value.clone()),
                None => new.labels.remove(key),
            };
        }

        if new.labels.len() > limits.labels {
            return Err(CommandRefusal::invalid(
                format!(
                    "{id} would have {} labels, more than {}",
                    new.labels.len(),
                    limits.labels
                ),
                format!("netctl node label {id} NAME-"),
            ));
        }

        if new == *old {
            return Ok(Applied::Unchanged);
        }
        self.put_node(index, id, new);
        Ok(Applied::Done)
    }

    /// Records a node's platform, capacity and address.
    pub(super) fn set_machine(&mut self, index: u64, id: NodeId, machine: &Machine) -> Result<Applied, CommandRefusal> {
        let old = self.node(id)?;
        for word in [&machine.os, &machine.arch] {
            if word.len() > MAX_PLATFORM_BYTES || word.chars().any(char::is_control) {
                return Err(CommandRefusal::invalid(
                    format!("node {id} reported an invalid OS or CPU architecture"),
                    "the same version of netd on all nodes",
                ));
            }
        }

        if old.machine == *machine {
            return Ok(Applied::Unchanged);
        }
        let mut new = old.clone();
        new.machine = machine.clone();
        self.put_node(index, id, new);
        Ok(Applied::Done)
    }

    /// Replaces a node's record. Moves slots that it may no longer keep, and retries unplaced slots.
    fn put_node(&mut self, index: u64, id: NodeId, new: model::intent::Node) {
        if let Some(node) = self.intent_mut(index).nodes.get_mut(&id) {
            *node = new;
        }
        self.place_after_node_change(index, id);
    }
}

/// Validates a label that is being set, or removed if `value` is `None`.
fn check_label(key: &str, value: Option<&str>, max_bytes: usize) -> Result<(), CommandRefusal> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/');
    if key.is_empty() || key.len() > max_bytes || !key.chars().all(is_allowed) {
        return Err(CommandRefusal::invalid(
            format!("{key:?} is not a valid label name: use only letters, digits and . _ - /"),
            "netctl node label NODE zone=a",
        ));
    }

    if value.is_some_and(|value| value.len() > max_bytes || value.chars().any(char::is_control)) {
        return Err(CommandRefusal::invalid(
            format!("the value of the label {key} is longer than {max_bytes} bytes or has control characters"),
            format!("netctl node label NODE {}=a", Word(key)),
        ));
    }

    if key == Lb::WEIGHT && value.is_some_and(|value| value.parse::<u16>().is_err()) {
        return Err(CommandRefusal::invalid(
            format!(
                "the label {key} is the weight of a node's tasks in balancing, a number from 0 to {}",
                Lb::MAX_WEIGHT
            ),
            format!("netctl node label NODE {}=2", Word(key)),
        ));
    }
    Ok(())
}
