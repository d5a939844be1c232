//! The volume controller's decisions: what to ask the nodes, what their responses mean, and which moves to run.
//!
//! The *register* is the Raft log's record of which node has a *copy* of which volume. There is no I/O here.

use std::collections::{BTreeMap, BTreeSet};

use cluster::volumes::{self, Use, VolumeChange, is_bind};
use model::{
    Intent, NodeId,
    api::{DataStore, NodeData, TaskState},
    data_rules::DataRules,
    register::{CopyState, Register, VolumeMove},
};

/// Further moves wait. Each move takes two of the leader's streams.
const MAX_CONCURRENT_MOVES: usize = 8;

/// What the leader must ask each node to bring the register up to date.
#[derive(Default)]
pub(super) struct PendingChecks {
    /// The volumes that placed tasks mount, but that the register does not list for them yet.
    pub(super) uses: BTreeMap<NodeId, Vec<Use>>,
    pub(super) copies: BTreeMap<NodeId, CopiesToCheck>,
}

/// The volumes for which the register may be wrong about one node.
#[derive(Clone, Default, PartialEq)]
pub(super) struct CopiesToCheck {
    /// Copies that no service uses. Somebody may have deleted them.
    pub(super) idle: BTreeSet<String>,
    /// Copies that the node's host had under a former node id. They may still be there.
    pub(super) orphaned: BTreeSet<String>,
}

pub(super) fn pending_checks(intent: &Intent) -> PendingChecks {
    let mut pending = PendingChecks::default();

    // After a restore from a backup, the surviving nodes may know of newer copies than the log. Until they have
    // reported, no record may become newer than theirs.
    if !intent.fields.cluster.awaits_survivors {
        pending.uses = volumes::unrecorded_uses(intent);
        for (node, names) in volumes::idle_copies(intent) {
            pending.copies.entry(node).or_default().idle = names;
        }
    }
    for (node, names) in volumes::orphaned_copies(intent) {
        pending.copies.entry(node).or_default().orphaned = names;
    }
    pending
}

/// Returns the moves that should be running: the oldest ones that have not failed.
pub(super) fn due_moves(register: &Register) -> Vec<(&String, &VolumeMove)> {
    let mut moves = Vec::from_iter(register.moves.iter().filter(|(_, entry)| entry.failure.is_none()));
    moves.sort_by_key(|(_, entry)| entry.revision);
    moves.truncate(MAX_CONCURRENT_MOVES);
    moves
}

/// Whether a task has got far enough that its node may have created its volumes. It may have ended since.
pub(super) fn has_started(state: TaskState) -> bool {
    (TaskState::Starting..TaskState::Rejected).contains(&state)
}

/// Whether a node's `volume` holds the data of a started task. An empty or shared volume counts only once the task has run.
pub(super) fn confirms_use(volume: Option<&DataStore>, task: TaskState) -> bool {
    volume.is_some_and(|store| task >= TaskState::Running || !(store.empty || store.remote || store.external))
}

/// Whether a volume is on a file server or in memory, so that it ties no task to its node.
pub(super) fn is_unbound(store: &DataStore) -> bool {
    store.remote || (store.empty && store.path.is_none())
}

/// A difference between the register and a node.
#[derive(Debug, PartialEq)]
pub(super) enum Finding {
    /// The node has a copy that the register lacks.
    Found,
    /// The register lists an idle copy that the node no longer has.
    Missing,
}

/// Compares the `recorded` state of the volume or bind `name` with the `data` that its node reports.
///
/// Returns `None` if the register stays as it is. A copy that a service uses is never reported as missing.
pub(super) fn compare_copy(name: &str, recorded: Option<CopyState>, is_idle: bool, data: &NodeData) -> Option<Finding> {
    let exists = if is_bind(name) {
        bind_exists(name, recorded, data)
    } else {
        volume_exists(name, recorded, data)
    };

    if exists && recorded.is_none() {
        Some(Finding::Found)
    } else if !exists && is_idle {
        Some(Finding::Missing)
    } else {
        None
    }
}

/// Returns the change that tells the register who has written to the volumes `names` on `node`, if it needs one.
///
/// It must follow the change that adds the copies which the same `data` shows.
pub(super) fn compare_writers(
    intent: &Intent,
    node: NodeId,
    names: &BTreeSet<String>,
    data: &NodeData,
) -> Option<VolumeChange> {
    if !DataRules::can_hold_in_full(&intent.fields.cluster) {
        return None;
    }

    let mut writers = BTreeMap::new();
    for name in names {
        let Some(store) = data.volume(name) else { continue };
        let reported = volumes::writers_to_record(intent, node, name, store);
        let has_changed = match volumes::find_copy(intent, name, node) {
            Some(copy) => copy.state != CopyState::Unbound && copy.writers != reported,
            None => data.has_files(name),
        };
        if has_changed {
            writers.insert(name.clone(), reported);
        }
    }
    (!writers.is_empty()).then_some(VolumeChange::Writers { node, writers })
}

/// Whether a node has the bind mount's source `path`, in the sense of its `recorded` state.
fn bind_exists(path: &str, recorded: Option<CopyState>, data: &NodeData) -> bool {
    match recorded {
        // This record claims no files on the node's disk, so an empty directory satisfies it.
        Some(CopyState::Unbound) => data.paths.contains_key(path),
        _ => data.paths.get(path).is_some_and(|store| !store.empty),
    }
}

/// Whether a node has the volume `name`, in the sense of its `recorded` state.
fn volume_exists(name: &str, recorded: Option<CopyState>, data: &NodeData) -> bool {
    match recorded {
        // This record is wrong once a local volume has taken the name.
        Some(CopyState::Unbound) => data.volume(name).is_some_and(is_unbound),
        // An unfinished move may have left files in the staging directory, which `netctl volume rm` frees.
        Some(CopyState::Incoming) => true,
        // The source of a finished move stays marked until it is deleted, even if it is empty.
        Some(CopyState::Outdated) => data.volume(name).is_some(),
        // Any other record draws tasks to the node, which only files justify.
        _ => data.has_files(name),
    }
}

#[cfg(test)]
mod tests {
    use model::register::CopyState::{Current, Incoming, Outdated, Unbound};

    use super::{
        Finding::{Found, Missing},
        *,
    };

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum OnNode {
        Absent,
        Empty,
        Files,
        Remote,
    }

    fn node_data(name: &str, content: OnNode) -> NodeData {
        let mut data = NodeData::default();
        if content != OnNode::Absent {
            let store = DataStore {
                path: Some("/data".into()),
                empty: content == OnNode::Empty,
                remote: content == OnNode::Remote,
                ..DataStore::default()
            };
            let stores = if is_bind(name) {
                &mut data.paths
            } else {
                &mut data.volumes
            };
            stores.insert(name.into(), store);
        }
        data
    }

    #[test]
    fn the_register_gains_local_files_and_loses_only_idle_copies() {
        for (name, recorded, is_idle, content, expected) in [
            ("db", None, false, OnNode::Files, Some(Found)),
            ("db", None, false, OnNode::Empty, None),
            ("db", None, false, OnNode::Remote, None),
            ("db", Some(Current), false, OnNode::Absent, None),
            ("db", Some(Current), true, OnNode::Files, None),
            ("db", Some(Current), true, OnNode::Empty, Some(Missing)),
            ("db", Some(Incoming), true, OnNode::Absent, None),
            ("db", Some(Outdated), true, OnNode::Empty, None),
            ("db", Some(Outdated), true, OnNode::Absent, Some(Missing)),
            ("db", Some(Unbound), true, OnNode::Remote, None),
            ("db", Some(Unbound), true, OnNode::Files, Some(Missing)),
            ("/srv", None, false, OnNode::Files, Some(Found)),
            ("/srv", Some(Current), true, OnNode::Empty, Some(Missing)),
            ("/srv", Some(Unbound), true, OnNode::Empty, None),
        ] {
            let finding = compare_copy(name, recorded, is_idle, &node_data(name, content));
            assert_eq!(finding, expected, "{name}, {recorded:?}, {content:?}");
        }
    }

    #[test]
    fn a_use_counts_once_the_task_has_run_or_written() {
        for (task, content, expected) in [
            (TaskState::Preparing, OnNode::Files, false),
            (TaskState::Starting, OnNode::Empty, false),
            (TaskState::Starting, OnNode::Files, true),
            (TaskState::Running, OnNode::Empty, true),
            (TaskState::Running, OnNode::Absent, false),
            (TaskState::Failed, OnNode::Empty, true),
            (TaskState::Rejected, OnNode::Files, false),
        ] {
            let counts = has_started(task) && confirms_use(node_data("db", content).volume("db"), task);
            assert_eq!(counts, expected, "{task:?}, {content:?}");
        }
    }

    #[test]
    fn the_oldest_moves_run_and_a_failed_one_takes_no_place() {
        for (count, failed, expected) in [(3, None, 1..=3), (12, None, 1..=8), (12, Some(1), 2..=9)] {
            let mut register = Register::default();
            for revision in 1..=count {
                let mut entry = VolumeMove::new(NodeId(1), NodeId(2), BTreeSet::new(), revision);
                if failed == Some(revision) {
                    entry.failure = Some("disk full".into());
                }
                // The names sort in the opposite order.
                register.moves.insert(format!("v{}", 99 - revision), entry);
            }

            let due = Vec::from_iter(due_moves(&register).iter().map(|(_, entry)| entry.revision));
            assert_eq!(due, Vec::from_iter(expected));
        }
    }
}
