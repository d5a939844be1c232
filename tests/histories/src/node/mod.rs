//! A simulated node: it executes the actions of netd-run's state machine, with random delays.

pub(crate) mod product;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{
    EndpointId, Intent, NodeId,
    api::{Assignment, DataStore, DataUser, NodeData, TaskStatus},
    data_rules::{self, Directory, NodeSources},
    data_sharing::source_of,
    directory_origin::{Origin, mounts_to_record},
    replica_files::DirectoryId,
    spec::Mount,
};
use netd_gossip::facts::Facts;
use stack_edits::{DATABASE_PATHS, Rng};

use self::product::{
    assignments::Assignments,
    data_check::find_conflict,
    task::{DataWait, ProcessEnd, Task, TaskAction, TaskEvent, TaskOrder},
    unnamed_volumes::named_mounts,
};
use crate::disk::{Disk, is_bind, is_export, without_subpath};

pub(crate) struct Process {
    pub(crate) generation: u64,
    pub(crate) mounts: Vec<Mount>,
    /// When it was started.
    pub(crate) since: Duration,
}

pub(crate) struct TaskSlot {
    pub(crate) task: Task,
    pub(crate) is_incumbent: bool,
    pub(crate) last_started: Option<Assignment>,
    pub(crate) has_endpoint: bool,
    /// The result of the action that is under way, and when it arrives.
    pending: Option<(Duration, TaskEvent)>,
}

/// What a node works with during one tick.
pub(crate) struct Tick<'a> {
    pub(crate) now: Duration,
    pub(crate) intent: &'a Arc<Intent>,
    pub(crate) rng: &'a mut Rng,
    /// Receives the tasks whose processes have started.
    pub(crate) started: Vec<EndpointId>,
    /// Receives the reports.
    pub(crate) reported: Vec<(EndpointId, TaskStatus)>,
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) is_on: bool,
    /// Its tunnel reaches no peer. It still talks to the leader.
    pub(crate) is_isolated: bool,
    /// The last intent that it has got, if it is cut off.
    pub(crate) cut_off_at: Option<Arc<Intent>>,
    pub(crate) disk: Disk,
    pub(crate) slots: BTreeMap<EndpointId, TaskSlot>,
    pub(crate) processes: BTreeMap<EndpointId, Process>,
    pub(crate) reports: BTreeMap<EndpointId, TaskStatus>,
    assignments: Assignments,
}

pub(crate) fn hostname(node: NodeId) -> String {
    format!("host{}", node.0)
}

impl Node {
    pub(crate) fn new(id: NodeId) -> Node {
        Node {
            id,
            is_on: true,
            is_isolated: false,
            cut_off_at: None,
            disk: Disk::default(),
            slots: BTreeMap::new(),
            processes: BTreeMap::new(),
            reports: BTreeMap::new(),
            assignments: Assignments::default(),
        }
    }

    pub(crate) fn is_reachable(&self) -> bool {
        self.is_on && self.cut_off_at.is_none()
    }

    /// Why netd keeps each of these slots from the runner.
    pub(crate) fn withheld(&self) -> &BTreeMap<EndpointId, String> {
        &self.assignments.withheld
    }

    /// Loses everything but the disk.
    pub(crate) fn power_off(&mut self) {
        *self = Node {
            is_on: false,
            disk: std::mem::take(&mut self.disk),
            ..Node::new(self.id)
        };
    }

    pub(crate) fn crash_processes(&mut self) {
        for id in std::mem::take(&mut self.processes).into_keys() {
            if let Some(slot) = self.slots.get_mut(&id) {
                slot.pending.get_or_insert((Duration::ZERO, exit_with(137)));
            }
        }
    }

    /// Deletes the volumes that no container mounts, as `docker volume prune --all` does.
    pub(crate) fn prune_volumes(&mut self) {
        let mut directories = std::mem::take(&mut self.disk.directories);
        directories.retain(|source, _| is_bind(source) || is_export(source) || self.is_mounted(source));
        self.disk.directories = directories;
    }

    /// Counts the containers that are being started too: Docker has created them.
    pub(crate) fn is_mounted(&self, source: &str) -> bool {
        let containers = self.slots.values().filter(|slot| slot.task.may_have_processes());
        containers
            .filter_map(|slot| slot.last_started.as_ref())
            .flat_map(mounts_of)
            .any(|mount| mount.source == without_subpath(source))
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.slots.values().any(|slot| slot.pending.is_some())
    }

    pub(crate) fn describe_data(&self) -> NodeData {
        let mut data = NodeData::default();
        for source in self.disk.directories.keys() {
            let stores = if is_bind(source) {
                &mut data.paths
            } else {
                &mut data.volumes
            };
            stores.extend(self.describe_source(source).map(|store| (source.clone(), store)));
        }
        data
    }

    fn describe_source(&self, source: &str) -> Option<DataStore> {
        let directory = self.disk.directories.get(source)?;
        if is_export(source) {
            return Some(DataStore {
                remote: true,
                ..DataStore::default()
            });
        }

        let mounts = self.processes.values().flat_map(|process| &process.mounts);
        let users = mounts.filter(|mount| mount.source == source).map(|_| DataUser {
            running: true,
            ..DataUser::default()
        });
        // File systems reuse inodes.
        let id = Some(DirectoryId::new(1, Some(directory.birth)));
        let writers = self.disk.origins.get(source).and_then(|origin| origin.writers_of(id));
        Some(DataStore {
            path: Some(source.to_owned()),
            empty: directory.rows.is_empty(),
            directory: id,
            writers: writers.map(<[_]>::to_vec),
            users: users.collect(),
            ..DataStore::default()
        })
    }

    pub(crate) fn follow_assignments(&mut self, facts: &Facts, tick: &mut Tick<'_>) {
        let is_outdated = |id: &EndpointId, generation| {
            self.reports
                .get(id)
                .is_some_and(|status| status.generation != generation)
        };
        let changes = self.assignments.update(tick.intent, facts, self.id, is_outdated);
        for id in changes.removed {
            self.feed(&id, TaskEvent::Unassigned, tick);
        }
        for task in changes.changed {
            let id = task.id.clone();
            self.slots.entry(id.clone()).or_insert_with(|| TaskSlot {
                task: Task::new(id.clone()),
                is_incumbent: false,
                last_started: None,
                has_endpoint: false,
                pending: None,
            });
            self.feed(
                &id,
                TaskEvent::Assigned(Box::new(TaskOrder { node: self.id, task })),
                tick,
            );
        }
    }

    /// Gives each task the result or the timer that is due, in a random order.
    pub(crate) fn run_tasks(&mut self, tick: &mut Tick<'_>) {
        let mut ids = Vec::from_iter(self.slots.keys().cloned());
        tick.rng.shuffle(&mut ids);

        for id in ids {
            let Some(slot) = self.slots.get_mut(&id) else { continue };
            if slot.task.is_wait_obsolete() {
                slot.pending = Some((tick.now, TaskEvent::NotStarted("the start was cancelled".to_owned())));
            }

            if let Some((_, event)) = slot.pending.take_if(|(at, _)| *at <= tick.now) {
                match event {
                    TaskEvent::Started { .. } => self.start_process(&id, tick),
                    TaskEvent::NoProcessLeft => drop(self.processes.remove(&id)),
                    _ => {}
                }
                self.feed(&id, event, tick);
            } else if slot.task.next_timer().is_some_and(|at| at <= tick.now) {
                self.feed(&id, TaskEvent::Tick, tick);
            }
        }
    }

    fn start_process(&mut self, id: &EndpointId, tick: &mut Tick<'_>) {
        let slot = self.slots.get_mut(id).expect("the slot has asked for this start");
        let task = slot.last_started.as_ref().expect("a start stores its task");
        match task.env["ROLE"].as_str() {
            "backup" | "import" => slot.pending = Some((tick.now + Duration::from_secs(2), exit_with(0))),
            "broken" => slot.pending = Some((tick.now, exit_with(1))),
            _ => {}
        }

        let process = Process {
            generation: task.generation,
            mounts: mounts_of(task),
            since: tick.now,
        };
        self.processes.insert(id.clone(), process);
        tick.started.push(id.clone());
    }

    fn feed(&mut self, id: &EndpointId, event: TaskEvent, tick: &mut Tick<'_>) {
        let Some(slot) = self.slots.get_mut(id) else { return };
        let actions = slot.task.handle(tick.now, event);
        let results = Vec::from_iter(actions.into_iter().filter_map(|action| self.execute(id, action, tick)));
        for result in results {
            self.feed(id, result, tick);
        }
    }

    /// Returns the action's result if it takes no time.
    fn execute(&mut self, id: &EndpointId, action: TaskAction, tick: &mut Tick<'_>) -> Option<TaskEvent> {
        let slot = self.slots.get_mut(id)?;
        let (max_seconds, result) = match action {
            TaskAction::Attach(_) => {
                slot.has_endpoint = true;
                (1, TaskEvent::Attached { same_netns: true })
            }
            TaskAction::Start { order, .. } => {
                slot.last_started = Some(order.task.clone());
                self.record_origins(&order.task);
                for mount in mounts_of(&order.task) {
                    self.disk.open(&mount.source);
                    self.disk.open(&source_of(&mount));
                }
                self.record_origins(&order.task);
                (
                    2,
                    TaskEvent::Started {
                        pid: tick.now.as_secs() as u32,
                    },
                )
            }
            TaskAction::Drain { .. } => (1, TaskEvent::Drained),
            // A database takes its time to stop, and writes meanwhile.
            TaskAction::Terminate => (6, TaskEvent::NoProcessLeft),
            TaskAction::Kill => (0, TaskEvent::NoProcessLeft),
            TaskAction::Detach => {
                slot.has_endpoint = false;
                (0, TaskEvent::Detached)
            }

            TaskAction::CheckFiles(order) => return Some(self.check_files(order)),
            TaskAction::CheckData => return self.check_data(id, tick.intent),
            TaskAction::Report(status) => {
                tick.reported.push((id.clone(), status.clone()));
                self.reports.insert(id.clone(), status);
                return None;
            }
            TaskAction::Forget => {
                self.slots.remove(id);
                self.reports.remove(id);
                return None;
            }
            TaskAction::SaveRecord { .. } | TaskAction::Probe { .. } => return None,
        };

        let due = tick.now + Duration::from_secs(tick.rng.below(max_seconds + 1));
        self.slots.get_mut(id)?.pending = Some((due, result));
        None
    }

    fn examine(&self, source: &str) -> Option<Directory> {
        self.describe_source(source).as_ref().map(Into::into)
    }

    fn record_origins(&mut self, task: &Assignment) {
        for mount in mounts_to_record(task) {
            let stored = self.disk.origins.remove(&mount.source);
            if let Some(origin) = Origin::after_start(stored, self.examine(&mount.source), task, mount) {
                self.disk.origins.insert(mount.source.clone(), origin);
            }
        }
    }

    fn check_files(&self, order: Box<TaskOrder>) -> TaskEvent {
        let task = &order.task;
        let mounts = mounts_of(task);
        let find_foreign = |mount: &Mount| {
            let origin = self.disk.origins.get(&mount.source)?;
            let foreign = origin.find_foreign_files(self.examine(&mount.source)?, task, mount)?;
            Some((mount.source.clone(), foreign))
        };
        let sources = self.disk.directories.keys();
        let exports = mounts
            .iter()
            .map(|mount| &mount.source)
            .filter(|source| is_export(source));
        let found = NodeSources {
            directories: sources
                .filter_map(|source| Some((source.clone(), self.examine(source)?)))
                .collect(),
            foreign: mounts.iter().filter_map(find_foreign).collect(),
            shared_databases: BTreeSet::from_iter(exports.filter(|_| exposes_port(task)).cloned()),
        };
        let result = data_rules::check_files(&task.details.expected_files, &mounts, &found);
        TaskEvent::FilesChecked(order, result.map_err(Into::into))
    }

    fn check_data(&mut self, id: &EndpointId, intent: &Intent) -> Option<TaskEvent> {
        let conflict = find_conflict(self, id, intent);
        let slot = self.slots.get_mut(id)?;
        let Some(conflict) = conflict else {
            slot.is_incumbent = true;
            return Some(TaskEvent::DataChecked(Ok(())));
        };

        slot.is_incumbent &= !conflict.is_rival();
        Some(TaskEvent::DataChecked(Err(DataWait::new(conflict.to_string()))))
    }
}

/// Returns the mounts whose directories outlive the task. Only the database's image has a `VOLUME`.
fn mounts_of(task: &Assignment) -> Vec<Mount> {
    let declared = (task.env["ROLE"] == "database").then(|| DATABASE_PATHS[0].to_owned());
    named_mounts(task, &declared)
}

pub(crate) fn exposes_port(task: &Assignment) -> bool {
    task.run
        .image
        .as_ref()
        .is_some_and(|image| image.contains("/postgres:"))
}

fn exit_with(code: i32) -> TaskEvent {
    TaskEvent::Exited(ProcessEnd {
        description: format!("exited with {code}"),
        code: Some(code),
        reason: None,
    })
}
