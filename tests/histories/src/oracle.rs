//! Judges each start of a database by what is on the disks: invariants 1, 2 and 6.
//!
//! Every process writes one row when it starts. The oracle remembers the last row of each replica, and what the user
//! has done since. It reads nothing that netd has recorded about files.
//!
//! It excuses these cases, which the rules do not cover:
//!
//! - A pasted database runs beside its original, and differs from it in a variable or its repository.
//! - A fault or a change comes within 2 s of a replica's first start on its image's `VOLUME`, or that start is on a node
//!   that is cut off. Or a disk is wiped within 2 s of any first start. The leader does not know those files yet.
//! - An update that no rule holds has taken the files from their replica.
//! - The old database of a major upgrade is scaled during an update, so that the upgrade loses the replica that was to
//!   get the files.
//! - Path and source change together, or the new source has files already. With `protection=strict`, those must be a
//!   database's.
//! - Another database of the stack is about to start on the files, at their path.
//! - A service is created after another database has taken over the files of its removed predecessor.
//! - A global service becomes a replicated one, and a row's node goes to another slot.
//! - A sidecar of a global database waits until the user chooses its node.
//! - The files were deleted, and then their service was removed or their directory got other files. Without
//!   `protection=strict`, it is enough that they went to another service.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use model::{EndpointId, Intent, Name, NodeId, STACK_LABEL, data_sharing::source_of, task_data::mount_at};

use crate::{
    disk::{Row, is_bind, is_export, without_subpath},
    history::Settings,
    node::{Node, exposes_port, hostname},
};

/// Only a node knows the `VOLUME`s of an image, so the leader learns of such a volume this long after its first start.
const INVENTORY_DELAY: Duration = Duration::from_secs(2);

type Nodes = BTreeMap<NodeId, Node>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Its number in the list at the top of `lib.rs`.
    pub invariant: u8,
    pub description: String,
}

/// A process, and the directory that it writes to.
#[derive(Debug, Clone)]
pub(crate) struct Writer {
    pub(crate) service: Name,
    /// Tells its service from an earlier one with the same name.
    identity: String,
    stack: String,
    pub(crate) slot: u32,
    is_global: bool,
    /// `None` unless it is a database.
    pub(crate) dataset: Option<String>,
    node: NodeId,
    path: String,
    /// Empty if the directory ends with the container.
    pub(crate) source: String,
    exposes_port: bool,
    is_volume_of_image: bool,
    /// Its image's repository, and its variables.
    program: (String, BTreeMap<String, String>),
}

impl Writer {
    pub(crate) fn of(node: &Node, id: &EndpointId) -> Option<Writer> {
        let task = node.slots.get(id)?.last_started.as_ref()?;
        let path = task.env["DATA_PATH"].clone();
        let mount = node.processes.get(id)?.mounts.iter().find(|mount| mount.target == path);
        if mount.is_some_and(|mount| mount.read_only) {
            return None;
        }

        Some(Writer {
            service: task.service.clone(),
            identity: task.identity.clone(),
            stack: task.labels[STACK_LABEL].clone(),
            slot: task.slot,
            is_global: task
                .run
                .container_labels
                .get("global")
                .is_some_and(|value| value == "true"),
            dataset: (task.env["ROLE"] == "database").then(|| task.run.container_labels["dataset"].clone()),
            node: node.id,
            path,
            source: mount.map(source_of).unwrap_or_default(),
            exposes_port: exposes_port(task),
            is_volume_of_image: task.run.mounts.is_empty(),
            program: (task.run.image.as_ref()?.split(':').next()?.to_owned(), task.env.clone()),
        })
    }

    /// Whether one is a pasted copy that differs from the other, as after a rollback. The rules leave that to the user.
    fn looks_like_worker_of(&self, other: &Writer) -> bool {
        let has_copy = [self, other]
            .iter()
            .any(|writer| writer.service.as_str().contains("_copy"));
        has_copy
            && self.stack == other.stack
            && first_name(&self.service) != first_name(&other.service)
            && self.program != other.program
            && !(self.exposes_port && self.program.0 == other.program.0)
    }

    /// Whether the user expects both to have the same rows. A global service has one replica for each node.
    fn is_same_replica(&self, earlier: &Writer) -> bool {
        let is_same_place = if self.is_global {
            self.node == earlier.node
        } else {
            earlier.is_global || self.slot == earlier.slot
        };
        self.dataset == earlier.dataset && is_same_place
    }
}

impl fmt::Display for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{} ({}:{} on {})",
            self.service,
            self.slot,
            self.source,
            self.path,
            hostname(self.node)
        )
    }
}

/// The last row that a replica has acknowledged.
#[derive(Debug, Clone)]
struct LastRow {
    writer: Writer,
    row: Row,
    is_released: bool,
    /// When its service was created.
    created_at: Duration,
    /// When its service was removed.
    removed_at: Option<Duration>,
    /// An update has taken this source from the replica, and rule 2 has not held that update.
    was_dropped: bool,
    /// When another database first started on its directory, after the removal of its service.
    taken_over_at: Option<Duration>,
    /// When the first row went to this directory.
    since: Duration,
    /// Its node has failed or was drained, or its service was scaled. Under `move`, the replica may then go elsewhere.
    may_have_moved: bool,
    /// The replica has gone on without this row.
    is_abandoned: bool,
}

impl LastRow {
    fn is_on_disk(&self, nodes: &Nodes) -> bool {
        nodes[&self.writer.node].disk.has_row(&self.writer.source, self.row)
    }

    fn is_seen_by(&self, writer: &Writer, nodes: &Nodes) -> bool {
        let is_same_export = is_export(&writer.source) && writer.source == self.writer.source;
        is_same_export || nodes[&writer.node].disk.has_row(&writer.source, self.row)
    }
}

pub(crate) struct Oracle {
    settings: Settings,
    /// The oldest come first.
    last_rows: Vec<LastRow>,
    pub(crate) now: Duration,
    disturbed_at: Duration,
    creation_times: BTreeMap<Name, Duration>,
    pub(crate) rows_written: Row,
    /// The rows that databases have written. Those of a sidecar or a job are not a database's files.
    database_rows: BTreeSet<Row>,
    /// How many databases have found their last row.
    pub(crate) rows_found: u32,
    pub(crate) has_seen_faults: bool,
    /// The nodes that are drained or cut off. Their tasks may still start, although their replicas go elsewhere.
    pub(crate) lost_nodes: Vec<NodeId>,
    /// The first one.
    pub(crate) violation: Option<Violation>,
}

impl Oracle {
    pub(crate) fn new(settings: Settings) -> Oracle {
        Oracle {
            settings,
            last_rows: Vec::new(),
            now: Duration::ZERO,
            disturbed_at: Duration::ZERO,
            creation_times: BTreeMap::new(),
            rows_written: 0,
            database_rows: BTreeSet::new(),
            rows_found: 0,
            has_seen_faults: false,
            lost_nodes: Vec::new(),
            violation: None,
        }
    }

    pub(crate) fn fail(&mut self, invariant: u8, description: String) {
        self.violation.get_or_insert(Violation { invariant, description });
    }

    /// Judges a process that has just started, and writes its row. `is_additional`: it belongs to a start-first update.
    pub(crate) fn run_process(&mut self, nodes: &mut Nodes, node: NodeId, task: &EndpointId, is_additional: bool) {
        let Some(writer) = Writer::of(&nodes[&node], task) else {
            return;
        };
        self.rows_written += 1;

        if writer.dataset.is_some() {
            self.check_overlap(&writer, nodes);
            self.database_rows.insert(self.rows_written);
            if !is_additional {
                let found = self.check_last_row(&writer, nodes);
                // A release lasts for the successors that exist by then, even if the files get another row.
                let found = found.filter(|last| !last.is_released);
                self.note_new_source(&writer);
                self.note_takeover(&writer);
                self.acknowledge_row(&writer, found.map_or(self.now, |last| last.since));
            }
        }
        if let Some(node) = nodes.get_mut(&node).filter(|_| !writer.source.is_empty()) {
            node.disk.write(&writer.source, self.rows_written);
        }
    }

    /// Invariant 1, and the parts of it that hold under weaker settings.
    fn check_overlap(&mut self, writer: &Writer, nodes: &Nodes) {
        let created_at = self.creation_times[&writer.service];
        for other in databases_beside(writer, nodes).filter(|other| !writer.looks_like_worker_of(other)) {
            let holds_from = if other.node != writer.node {
                Settings::Stay
            } else if other.service == writer.service {
                Settings::NamedInFormat6
            } else if self.rows_of(&other.service).any(|last| {
                last.removed_at.is_some_and(|at| at <= created_at) && last.writer.identity == other.identity
            }) {
                Settings::Move
            } else if other.stack != writer.stack && self.has_room_elsewhere(writer, &other, nodes) {
                Settings::AllDataInFormat6
            } else {
                Settings::Stay
            };
            if self.settings >= holds_from {
                self.fail(1, format!("{writer} starts while {other} runs"));
            }
        }
    }

    /// Whether two replicas share a bind although no other node has ever used it.
    fn has_room_elsewhere(&self, writer: &Writer, other: &Writer, nodes: &Nodes) -> bool {
        let users = nodes
            .values()
            .filter(|node| node.disk.directories.contains_key(&writer.source));
        !self.has_seen_faults && !writer.is_global && !other.is_global && users.count() == 1
    }

    /// Invariant 2. Returns the row if the writer has found it.
    fn check_last_row(&mut self, writer: &Writer, nodes: &Nodes) -> Option<LastRow> {
        // A service that has not run yet inherits the files that its dataset had when the service was created.
        let of_replica = self.last_rows.iter().enumerate().filter(|(_, last)| {
            let is_inherited = last.since.max(last.created_at) <= self.creation_times[&writer.service];
            !last.is_abandoned
                && writer.is_same_replica(&last.writer)
                && !goes_to_another_slot(&last.writer, writer, nodes)
                && (is_inherited || last.writer.service == writer.service)
        });
        let (position, last) = of_replica.max_by_key(|(_, last)| {
            (
                last.writer.is_global == writer.is_global,
                last.writer.service == writer.service,
                last.is_seen_by(writer, nodes),
            )
        })?;

        if last.is_seen_by(writer, nodes) {
            self.rows_found += 1;
            // Another service that still exists keeps its own claim to the row.
            let is_superseded = last.writer.service == writer.service || last.removed_at.is_some();
            return Some(if is_superseded {
                self.last_rows.remove(position)
            } else {
                last.clone()
            });
        }

        if self.must_see(writer, last, nodes) {
            self.fail(2, format!("{writer} starts without the last row of {}", last.writer));
        } else {
            self.last_rows[position].is_abandoned = true;
        }
        None
    }

    /// Whether rule 1 or 2 promises this row to `writer` under the cluster's settings.
    fn must_see(&self, writer: &Writer, last: &LastRow, nodes: &Nodes) -> bool {
        let earlier = &last.writer;
        let has_files = nodes[&writer.node].disk.has_files(&writer.source);
        let is_second_service = first_name(&writer.service) != first_name(&earlier.service);
        // Deleted files are forgotten with their service, or with its mount where rule 2 does not hold. They are no longer
        // "gone" once their directory has other files.
        let is_forgotten = last.removed_at.is_some()
            || last.was_dropped
            || (is_second_service && self.settings < Settings::Stay)
            || has_files;
        // A successor that existed before such a takeover still has to wait.
        let is_taken_over = last
            .taken_over_at
            .is_some_and(|at| at <= self.creation_times[&writer.service]);
        if last.is_released || is_taken_over || (is_forgotten && !last.is_on_disk(nodes)) {
            return false;
        }

        let is_renamed = writer.service != earlier.service;
        if writer.source == earlier.source {
            let has_moved = last.may_have_moved || self.lost_nodes.contains(&writer.node);
            let is_undisturbed = !is_renamed && last.removed_at.is_none() && !has_moved && last.is_on_disk(nodes);
            return is_undisturbed || self.follows_files(writer);
        }

        // The second service of a major upgrade is tied to the rows only by its source.
        if is_second_service {
            return false;
        }

        let disk = &nodes[&writer.node].disk;
        let finds_database = self.database_rows.iter().any(|row| disk.has_row(&writer.source, *row));
        // Only rule 2 tells a database's files from others.
        let finds_data = finds_database || (has_files && self.settings < Settings::Stay);
        let starts_empty = writer.path == earlier.path && !finds_data;
        let has_lapsed = databases_beside(earlier, nodes).any(|other| other.path == earlier.path)
            || is_about_to_be_taken_over(earlier, &nodes[&earlier.node]);
        let holds_from = if is_renamed && earlier.is_volume_of_image {
            Settings::AllDataInFormat6
        } else {
            Settings::Stay
        };
        starts_empty && !has_lapsed && !last.was_dropped && self.settings >= holds_from
    }

    /// Whether `writer` is a database for whose source rule 1 holds.
    pub(crate) fn follows_files(&self, writer: &Writer) -> bool {
        let holds_from = if is_bind(&writer.source) {
            Settings::AllDataInFormat6
        } else {
            Settings::NamedInFormat6
        };
        writer.dataset.is_some() && self.settings >= holds_from
    }

    fn acknowledge_row(&mut self, writer: &Writer, since: Duration) {
        // As on Swarm, an image's volume ends with its container, unless the policy keeps it.
        if writer.source.is_empty() {
            if self.settings >= Settings::AllDataInFormat6 {
                self.fail(6, format!("the files of {writer} will be deleted with its container"));
            }
            return;
        }

        let is_update_under_way =
            self.disturbed_at > self.creation_times[&writer.service] && since < self.disturbed_at + INVENTORY_DELAY;
        let is_on_lost_node = self.lost_nodes.contains(&writer.node);
        if writer.is_volume_of_image && since == self.now && (is_update_under_way || is_on_lost_node) {
            return;
        }

        // Under `move`, a replica that has gone on without its data returns to it until the leader hears of that start.
        let mut earlier = self
            .last_rows
            .iter()
            .filter(|last| writer.is_same_replica(&last.writer));
        let may_return = earlier.any(|last| last.is_abandoned && last.writer.source == writer.source);

        self.last_rows.push(LastRow {
            writer: writer.clone(),
            row: self.rows_written,
            is_released: false,
            created_at: self.creation_times[&writer.service],
            removed_at: None,
            was_dropped: false,
            taken_over_at: None,
            since,
            may_have_moved: may_return || is_on_lost_node,
            is_abandoned: false,
        });
    }

    /// Invariant 6. `notes` is what `netctl status` says about files that were left behind.
    pub(crate) fn check_abandoned_are_named(&mut self, nodes: &Nodes, notes: &[String]) {
        let running = Vec::from_iter(nodes.values().flat_map(writers_on));
        let unnamed = self.last_rows.iter().find(|last| {
            let Writer { source, node, .. } = &last.writer;
            let is_out_of_sight = last.is_abandoned
                && !last.is_released
                && !is_export(source)
                && last.is_on_disk(nodes)
                && running.iter().any(|writer| writer.is_same_replica(&last.writer))
                && !nodes[node].is_mounted(source);
            is_out_of_sight
                && !notes.iter().any(|note| {
                    note.contains(&format!(" {} ", without_subpath(source))) && note.contains(&hostname(*node))
                })
        });

        if let Some(last) = unnamed {
            self.fail(6, format!("no note names the files of {}: {notes:?}", last.writer));
        }
    }

    fn rows_of(&mut self, service: &Name) -> impl Iterator<Item = &mut LastRow> {
        self.last_rows
            .iter_mut()
            .filter(move |last| last.writer.service == *service)
    }

    pub(crate) fn note_creation(&mut self, service: &Name) {
        self.creation_times.insert(service.clone(), self.now);
    }

    /// Notes a change or a fault. No rule protects the volume of an image that the leader cannot know of yet.
    pub(crate) fn note_disturbance(&mut self) {
        self.disturbed_at = self.now;
        self.last_rows
            .retain(|last| !last.writer.is_volume_of_image || last.since + INVENTORY_DELAY <= self.now);
    }

    /// Notes that a disk was wiped. The leader cannot miss files of which it has not heard yet.
    pub(crate) fn note_wipe(&mut self, node: NodeId) {
        self.last_rows
            .retain(|last| last.writer.node != node || last.since + INVENTORY_DELAY <= self.now);
    }

    /// Notes that a replica has started, and so has dropped its other sources. `check_last_row` has judged that start.
    fn note_new_source(&mut self, writer: &Writer) {
        for last in self.rows_of(&writer.service) {
            let is_same_task = last.writer.identity == writer.identity && last.writer.slot == writer.slot;
            last.was_dropped |= is_same_task && last.writer.source != writer.source;
        }
    }

    /// Notes that a database has started on the files of removed services. Other databases lose their claim.
    fn note_takeover(&mut self, writer: &Writer) {
        for last in self.last_rows.iter_mut().filter(|last| last.removed_at.is_some()) {
            let earlier = &last.writer;
            let is_same_place =
                earlier.node == writer.node && earlier.source == writer.source && earlier.path == writer.path;
            if is_same_place && earlier.dataset != writer.dataset {
                last.taken_over_at.get_or_insert(self.now);
            }
        }
    }

    /// Without rule 2, a replica drops a source as soon as the update reaches it, even if it cannot start.
    pub(crate) fn note_updates(&mut self, intent: &Intent) {
        if self.settings == Settings::Stay {
            return;
        }
        for last in self.last_rows.iter_mut().filter(|last| last.removed_at.is_none()) {
            let Some(service) = intent.services.get(&last.writer.service) else {
                continue;
            };
            let (spec, _generation) = service.template(last.writer.slot);
            let mounts = &spec.run().mounts;
            last.was_dropped |= if last.writer.is_volume_of_image {
                mount_at(mounts, &last.writer.path).is_some()
            } else {
                mounts.iter().all(|mount| source_of(mount) != last.writer.source)
            };
        }
    }

    pub(crate) fn note_removal(&mut self, name: &Name) {
        let now = self.now;
        for last in self.rows_of(name).filter(|last| last.removed_at.is_none()) {
            last.removed_at = Some(now);
        }
    }

    /// Notes an event after which the replicas of `node` may be placed anew.
    pub(crate) fn note_displacement(&mut self, node: NodeId) {
        for last in self.last_rows.iter_mut().filter(|last| last.writer.node == node) {
            last.may_have_moved = true;
        }
    }

    /// Notes that the user has given up the files on `node` that `message` names.
    pub(crate) fn note_release(&mut self, node: NodeId, message: &str) {
        let is_reached = |last: &&mut LastRow| last.writer.node == node || is_export(&last.writer.source);
        for last in self.last_rows.iter_mut().filter(is_reached) {
            last.is_released |= message
                .split([' ', ';', ','])
                .any(|word| word == without_subpath(&last.writer.source));
        }
    }
}

/// A rename only adds a suffix.
fn first_name(service: &Name) -> Option<&str> {
    service.as_str().split('-').next()
}

/// Whether another database of its stack is about to start on the directory of `writer`, at its path. One that waits for a
/// rival does not count.
fn is_about_to_be_taken_over(writer: &Writer, node: &Node) -> bool {
    let tasks = node.slots.values().filter_map(|slot| Some(&slot.task.assigned()?.task));
    tasks
        .filter(|task| task.service != writer.service && task.env["ROLE"] == "database")
        .filter(|task| task.labels[STACK_LABEL] == writer.stack)
        .any(|task| {
            let is_waiting = node
                .reports
                .get(&task.id)
                .is_some_and(|status| status.message.contains("netctl service rm"));
            let mount = mount_at(&task.run.mounts, &writer.path);
            !is_waiting && mount.is_some_and(|mount| source_of(mount) == writer.source)
        })
}

/// Whether `earlier` is a task of a global service, and another replica than `writer` is assigned to its files.
fn goes_to_another_slot(earlier: &Writer, writer: &Writer, nodes: &Nodes) -> bool {
    let is_change_of_mode = earlier.is_global && !writer.is_global;
    // The volume of an image is named after its slot.
    if is_change_of_mode && earlier.is_volume_of_image && writer.is_volume_of_image {
        return earlier.slot != writer.slot;
    }
    if !is_change_of_mode || earlier.source != writer.source || earlier.node == writer.node {
        return false;
    }
    let mut tasks = nodes[&earlier.node]
        .slots
        .values()
        .filter_map(|slot| slot.task.assigned());
    tasks.any(|order| order.task.identity == writer.identity && order.task.slot != writer.slot)
}

pub(crate) fn writers_on(node: &Node) -> impl Iterator<Item = Writer> {
    node.processes.keys().filter_map(|id| Writer::of(node, id))
}

/// Returns the databases of other tasks that run on the directory of `writer`.
fn databases_beside(writer: &Writer, nodes: &Nodes) -> impl Iterator<Item = Writer> {
    let with_access = nodes
        .values()
        .filter(|node| node.id == writer.node || is_export(&writer.source));
    with_access.flat_map(writers_on).filter(|other| {
        let is_same_task = (&other.service, other.slot, other.node) == (&writer.service, writer.slot, writer.node);
        other.dataset.is_some() && !is_same_task && !other.source.is_empty() && other.source == writer.source
    })
}
