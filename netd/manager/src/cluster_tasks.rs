//! The leader's *task board*: where each task of a service runs, its status, and the tasks that ran before it.
//!
//! A *slot* is one replica of a service, and a *task* is one run of that slot on a node. The board combines the
//! placements in the intent (the cluster's desired state) with the nodes' reports. The node monitor updates it, and the
//! API reads it. It lives in memory only, and an update costs time in proportion to what has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::{job, view};
use model::{
    EndpointId, Intent, Name, NodeId, RowBody, RowKey,
    api::{TaskState, TaskStatus, TaskView},
    intent::{Service, SlotSet},
    spec::Order,
};
use netd_gossip::facts::Facts;
use netd_rpc::task_reports::PastTasks;
use netd_util::clock::unix_secs;

/// Maximum task ends synthesised for one placement change.
const MAX_INFERRED_ENDS: usize = 10_000;
/// Maximum slots of one service with a history. The most recent are kept.
const MAX_SLOT_HISTORIES: usize = 10_000;

/// Task statuses by reporting node.
pub(crate) type ReportedTasks = BTreeMap<NodeId, BTreeMap<EndpointId, TaskStatus>>;

/// A task that has ended: one entry in the history of a slot.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TaskEnd {
    node: NodeId,
    hostname: String,
    status: TaskStatus,
    /// Inferred from the placement, until the node reports the real end.
    inferred: bool,
}

impl TaskEnd {
    /// Whether both entries describe one end, and come from the same source.
    fn is_same_end(&self, other: &TaskEnd) -> bool {
        self.inferred == other.inferred
            && self.node == other.node
            && self.status.restarts == other.status.restarts
            && self.status.at == other.status.at
    }

    /// Whether this is an inferred end that its node's own report replaces. Times are whole seconds from two clocks,
    /// and this one may be a second later.
    fn is_replaced_by(&self, reported: &TaskEnd) -> bool {
        self.inferred && self.node == reported.node && self.status.at <= reported.status.at.saturating_add(1)
    }
}

/// The task board.
#[derive(Debug, Default)]
pub(crate) struct ClusterTasks {
    intent: Arc<Intent>,
    /// When each service's placement changed last.
    placed: BTreeMap<Name, Instant>,
    /// The ended tasks by service and slot, the newest first.
    past: BTreeMap<Name, BTreeMap<u32, Vec<TaskEnd>>>,
    /// The ends in each node's last report that are already recorded.
    recorded: BTreeMap<NodeId, PastTasks>,
    /// Why slots whose restarts are used up stay where they are.
    stuck: BTreeMap<(Name, NodeId), String>,
    /// Nodes that have started no task. Slots that leave them get no history entry.
    idle: BTreeSet<NodeId>,
}

impl ClusterTasks {
    /// Sets the nodes that have started no task.
    pub(crate) fn set_idle_nodes(&mut self, nodes: BTreeSet<NodeId>) {
        self.idle = nodes;
    }

    /// Applies a new placement. A slot that left a node counts as ended there.
    pub(crate) fn apply_placement(&mut self, intent: &Arc<Intent>, now: Instant) {
        if self.intent.revision == intent.revision {
            return;
        }

        let before = std::mem::replace(&mut self.intent, intent.clone());
        self.forget_removed(&before);

        let mut budget = MAX_INFERRED_ENDS;
        let placed = before.placements.diff(&intent.placements).map(|(name, _, _)| name);
        let moving = before.leaving.diff(&intent.leaving).map(|(name, _, _)| name);
        let changed: BTreeSet<&Name> = placed.chain(moving).collect();
        for name in changed.into_iter().filter(|name| intent.services.contains_key(*name)) {
            if before.placements.get(name) != intent.placements.get(name) {
                self.placed.insert(name.clone(), now);
            }
            for (node, slot) in departed_slots(&before, intent, name).take(budget) {
                budget -= 1;
                self.infer_end(&before, name, slot, node);
            }
        }
    }

    /// Drops what the board holds about services, placements and nodes that have been removed since `before`.
    fn forget_removed(&mut self, before: &Intent) {
        let intent = &self.intent;
        for (name, _, current) in before.services.diff(&intent.services) {
            if current.is_none() {
                self.past.remove(name);
                self.placed.remove(name);
            }
        }
        self.stuck.retain(|(name, node), _| intent.slots(name, *node).is_some());
        self.recorded.retain(|node, _| intent.nodes.contains_key(node));
    }

    /// Adds a history entry for a slot that has left the node `from`, which may never report the end itself.
    fn infer_end(&mut self, before: &Intent, name: &Name, slot: u32, from: NodeId) {
        // An idle node ran no task, and the log itself records how a job's slot has ended.
        if self.idle.contains(&from) || self.intent.jobs.get(name).is_some_and(|job| job.has_ended(slot)) {
            return;
        }

        let intent = self.intent.clone();
        let lost = intent.nodes.get(&from).is_none_or(|node| node.down);
        let stops_first = intent
            .services
            .get(name)
            .is_some_and(|service| cluster::moves::order_in(&intent, name, service) == Order::StopFirst);
        let was_leaving = before.slots(name, from).is_none_or(|slots| !slots.contains(slot));
        if was_leaving && stops_first && !lost {
            // A stop-first move waits for the old task's end, so the node has reported that already.
            return;
        }

        let mut placements = intent.placements.get(name).into_iter().flatten();
        let to = placements.find(|(_, slots)| slots.contains(slot)).map(|(node, _)| node);
        let (state, message) = match (lost, to) {
            (true, Some(to)) => (TaskState::Orphaned, format!("its node is lost; placed on {to}")),
            (true, None) => (TaskState::Orphaned, "its node is lost".to_owned()),
            (false, Some(to)) => (TaskState::Shutdown, format!("moved to {to}")),
            (false, None) => (TaskState::Shutdown, "no longer wanted".to_owned()),
        };
        // The same change may have removed the node.
        let node = intent.nodes.get(&from).or_else(|| before.nodes.get(&from));
        let end = TaskEnd {
            node: from,
            hostname: node.map(|node| node.hostname.clone()).unwrap_or_default(),
            status: TaskStatus {
                message,
                at: unix_secs(),
                ..TaskStatus::of(state)
            },
            inferred: true,
        };
        self.insert_end(name, slot, end);
    }

    /// Records the ended tasks in a node's report.
    pub(crate) fn record_ends(&mut self, node: NodeId, past: &PastTasks) {
        if self.recorded.get(&node) == Some(past) {
            return;
        }

        // Each report repeats earlier ends, so only the difference needs a look.
        let before = self.recorded.remove(&node).unwrap_or_default();
        let mut recorded = past.clone();
        let hostname = self
            .intent
            .nodes
            .get(&node)
            .map(|n| n.hostname.clone())
            .unwrap_or_default();

        for (id, _, ends) in before.diff(past) {
            let Some(ends) = ends else { continue };
            let Some((name, slot)) = id
                .slot()
                .filter(|(service, _)| self.intent.services.contains_key(service))
            else {
                // The next call tries again, since the service may be new.
                recorded.remove(id);
                continue;
            };
            // Insert the oldest first, so that the newest ends up in front.
            for status in ends
                .iter()
                .rev()
                .filter(|status| status.state.is_end() && status.state.is_told_by_nodes())
            {
                let end = TaskEnd {
                    node,
                    hostname: hostname.clone(),
                    status: status.clone(),
                    inferred: false,
                };
                self.insert_end(&name, slot, end);
            }
        }
        self.recorded.insert(node, recorded);
    }

    /// Adds an end to a slot's history, or updates the entry for the same task.
    fn insert_end(&mut self, name: &Name, slot: u32, end: TaskEnd) {
        let limit = usize::try_from(self.intent.settings.task_history_limit).unwrap_or(usize::MAX);
        let slots = self.past.entry(name.clone()).or_default();
        let history = slots.entry(slot).or_default();

        if let Some(known) = history.iter_mut().find(|other| other.is_same_end(&end)) {
            *known = end;
            return;
        }

        if !end.inferred {
            history.retain(|other| !other.is_replaced_by(&end));
        }
        let position = history.partition_point(|other| other.status.at > end.status.at);
        history.insert(position, end);
        history.truncate(limit);
    }

    /// Drops the oldest histories of each service that has too many. Call it once per round.
    pub(crate) fn evict(&mut self) {
        for slots in self.past.values_mut().filter(|slots| slots.len() > MAX_SLOT_HISTORIES) {
            let ages = slots
                .iter()
                .map(|(slot, ends)| (ends.first().map_or(0, |end| end.status.at), *slot));
            let mut ages: Vec<_> = ages.collect();
            let (oldest, _, _) = ages.select_nth_unstable(slots.len() - MAX_SLOT_HISTORIES);
            for (_, slot) in &*oldest {
                slots.remove(slot);
            }
        }
    }

    /// Slots that have used up their restarts, by service and node.
    pub(crate) fn exhausted_slots(&self, reported: &ReportedTasks) -> BTreeMap<(Name, NodeId), SlotSet> {
        let mut out: BTreeMap<(Name, NodeId), Vec<u32>> = BTreeMap::new();
        for (node, tasks) in reported {
            for (id, status) in tasks.iter().filter(|(_, task)| task.exhausted) {
                let Some((name, slot)) = id.slot() else { continue };
                let service = self.intent.services.get(&name);
                let is_final = service.is_some_and(|service| job::is_final(service, slot, status));
                let is_placed_here = self
                    .intent
                    .slots(&name, *node)
                    .is_some_and(|slots| slots.contains(slot));
                if is_placed_here && !is_final {
                    out.entry((name, *node)).or_default().push(slot);
                }
            }
        }
        out.into_iter()
            .map(|(k, slots)| (k, slots.into_iter().collect()))
            .collect()
    }

    /// Records why slots that have used up their restarts cannot leave `node`. `None` clears the reason.
    pub(crate) fn set_stuck_reason(&mut self, name: &Name, node: NodeId, why: Option<String>) {
        match why {
            Some(why) => self.stuck.insert((name.clone(), node), why),
            None => self.stuck.remove(&(name.clone(), node)),
        };
    }

    /// A service's tasks by slot: the desired one first, then the newest.
    pub(crate) fn view(&self, name: &Name, reported: &ReportedTasks, facts: &Facts, now: Instant) -> Vec<TaskView> {
        let status = |node, id: &EndpointId| reported.get(&node)?.get(id).cloned();
        self.view_of_slots(name, 0..=u32::MAX, status, facts, now)
    }

    /// Up to `count` slots from `first` on that have a task or a history.
    pub(crate) fn slots(&self, name: &Name, first: u32, count: usize) -> Vec<u32> {
        let places = [&self.intent.placements, &self.intent.leaving];
        let sets = places
            .into_iter()
            .filter_map(|map| map.get(name))
            .flat_map(|placed| placed.values())
            .chain(
                self.intent
                    .jobs
                    .get(name)
                    .into_iter()
                    .flat_map(|job| job.ran_on.values()),
            );
        let mut slots: BTreeSet<u32> = sets.flat_map(|set| set.iter_from(first).take(count)).collect();

        let past = self.past.get(name).into_iter().flat_map(|past| past.range(first..));
        slots.extend(
            past.filter(|(_, ends)| !ends.is_empty())
                .map(|(slot, _)| *slot)
                .take(count),
        );
        slots.into_iter().take(count).collect()
    }

    /// Like [`ClusterTasks::view`], for the slots in `range`.
    pub(crate) fn view_of_slots(
        &self,
        name: &Name,
        range: RangeInclusive<u32>,
        reported: impl Fn(NodeId, &EndpointId) -> Option<TaskStatus>,
        facts: &Facts,
        now: Instant,
    ) -> Vec<TaskView> {
        let intent = &self.intent;
        let mut views: BTreeMap<u32, Vec<TaskView>> = BTreeMap::new();
        let since_placed = self
            .placed
            .get(name)
            .map_or(Duration::ZERO, |at| now.saturating_duration_since(*at));

        let places = [(&intent.placements, true), (&intent.leaving, false)];
        for (map, desired) in places {
            for (node, slots) in map.get(name).into_iter().flatten() {
                let hostname = intent.nodes.get(node).map(|n| n.hostname.clone()).unwrap_or_default();
                for slot in slots.iter_from(*range.start()).take_while(|slot| range.contains(slot)) {
                    let id = EndpointId::task(name, slot);
                    let last_report = reported(*node, &id);
                    let mut status = last_report.unwrap_or_else(|| TaskStatus {
                        at: unix_secs().saturating_sub(since_placed.as_secs()),
                        ..TaskStatus::of(TaskState::Assigned)
                    });
                    self.explain_status(&mut status, name, &id, *node, desired, facts);

                    let mut task = task_view(name, slot, *node, &hostname, &status, desired);
                    task.addresses = task_addresses(facts, *node, &id);
                    views.entry(slot).or_default().push(task);
                }
            }
        }

        self.add_history(name, &range, &mut views);
        add_job_ends(intent, name, &range, &mut views);

        let with_image = |task: TaskView| TaskView {
            image: image_of_task(intent, &task),
            ..task
        };
        views.into_values().flatten().map(with_image).collect()
    }

    /// Adds what only the leader knows to a task's message. `desired` is false for a task that is moving away.
    fn explain_status(
        &self,
        status: &mut TaskStatus,
        name: &Name,
        id: &EndpointId,
        node: NodeId,
        desired: bool,
        facts: &Facts,
    ) {
        let intent = &self.intent;
        if status.exhausted
            && let Some(why) = self.stuck.get(&(name.clone(), node))
        {
            status.message = format!("{}; {why}", status.message);
        }
        if status.state == TaskState::Assigned
            && let Some(service) = intent.services.get(name)
            && let Some(outage) = netd_gossip::outage::affecting(facts, node, &service.spec)
        {
            status.message = netd_gossip::outage::describe_wait(intent, node, outage).to_string();
        }
        if !desired && !status.state.is_end() && status.message.is_empty() {
            status.message = "keeps running until it is ready elsewhere".to_owned();
        }
        if status.state == TaskState::Running && status.message.is_empty() {
            status.message = view::describe_silent_ports(intent, facts, node, id).unwrap_or_default();
        }
    }

    /// Appends each slot's ended tasks to its current ones, up to the cluster's history limit.
    fn add_history(&self, name: &Name, range: &RangeInclusive<u32>, views: &mut BTreeMap<u32, Vec<TaskView>>) {
        let Some(histories) = self.past.get(name) else { return };
        let limit = usize::try_from(self.intent.settings.task_history_limit).unwrap_or(usize::MAX);

        for (slot, history) in histories.range(range.clone()) {
            let tasks = views.entry(*slot).or_default();
            let current = tasks.len();
            for end in history {
                // A task that ended without a restart is already its slot's current row.
                let is_listed = tasks[..current].iter().any(|task| {
                    task.state.is_end()
                        && (task.node, task.state, task.restarts) == (end.node, end.status.state, end.status.restarts)
                });
                if tasks.len() < limit && !is_listed {
                    tasks.push(task_view(name, *slot, end.node, &end.hostname, &end.status, false));
                }
            }
        }
    }
}

/// Returns the slots of a service that a node had `before`, and no longer has `after`. A moving slot still belongs
/// to its old node while it is listed as leaving.
fn departed_slots<'a>(before: &'a Intent, after: &'a Intent, name: &'a Name) -> impl Iterator<Item = (NodeId, u32)> {
    let former = before.placements.get(name).into_iter().chain(before.leaving.get(name));
    former.flatten().flat_map(move |(node, slots)| {
        let placed = after.placements.get(name).and_then(|by_node| by_node.get(node));
        let leaving = after.leaving.get(name).and_then(|by_node| by_node.get(node));
        let remains = move |slot| placed.into_iter().chain(leaving).any(|set| set.contains(slot));
        slots
            .iter()
            .filter(move |slot| !remains(*slot))
            .map(move |slot| (*node, slot))
    })
}

/// The image of a task's generation, while the log holds that specification.
fn image_of_task(intent: &Intent, task: &TaskView) -> Option<String> {
    let service = intent.services.get(&task.service)?;
    let (template, generation) = service.template(task.slot);
    // A task that no node has reported has the generation 0.
    if task.generation == 0 || task.generation == generation {
        return template.run().image.clone();
    }

    let mut pending = service.rollout.iter().flat_map(|rollout| &rollout.pending);
    let older = pending.find(|older| older.generation == task.generation)?;
    older.spec.run().image.clone()
}

/// Adds the slots that have ended for good, if no report names them any more.
fn add_job_ends(intent: &Intent, name: &Name, range: &RangeInclusive<u32>, views: &mut BTreeMap<u32, Vec<TaskView>>) {
    let (Some(job), Some(service)) = (intent.jobs.get(name), intent.services.get(name)) else {
        return;
    };
    for (node, slots) in &job.ran_on {
        let hostname = intent.nodes.get(node).map_or("", |n| &n.hostname);
        for slot in slots.iter_from(*range.start()).take_while(|slot| range.contains(slot)) {
            let failed = job.failed.contains(slot);
            let generation = service.generation;
            let views = views.entry(slot).or_default();
            if !views
                .iter()
                .any(|task| task.node == *node && covers_final_state(task, service, failed))
            {
                let state = if failed { TaskState::Failed } else { TaskState::Complete };
                let status = TaskStatus {
                    generation,
                    ..TaskStatus::of(state)
                };
                views.insert(0, task_view(name, slot, *node, hostname, &status, false));
            }
        }
    }
}

/// Whether a listed `task` makes a further row for its slot's final state needless. `failed` is the log's outcome.
fn covers_final_state(task: &TaskView, service: &Service, failed: bool) -> bool {
    match service.spec.job {
        // A job's history may also hold earlier runs and failed tries, which are not this outcome.
        Some(_) => task.generation == service.generation && task.state.is_failure() == failed,
        None => task.desired || task.state.is_end(),
    }
}

fn task_view(name: &Name, slot: u32, node: NodeId, hostname: &str, status: &TaskStatus, desired: bool) -> TaskView {
    TaskView {
        id: EndpointId::task(name, slot),
        service: name.clone(),
        slot,
        node,
        hostname: hostname.to_owned(),
        desired,
        state: status.state,
        since_s: match status.at {
            0 => 0,
            at => unix_secs().saturating_sub(at),
        },
        message: status.message.clone(),
        reason: status.reason,
        addresses: Vec::new(),
        restarts: status.restarts,
        generation: status.generation,
        health: status.health,
        pid: status.pid,
        exhausted: status.exhausted,
        image: None,
    }
}

/// Addresses of a task, those on its first network first.
fn task_addresses(facts: &Facts, node: NodeId, id: &EndpointId) -> Vec<String> {
    let Some(rows) = facts.rows.get(&node) else {
        return Vec::new();
    };
    let first = RowKey::Endpoint(id.clone());
    let secondary_prefix = format!("{id}.");
    let from_first = rows.get_key_value(&first).into_iter().chain(rows.after(Some(first)));

    // `web.1.app` and `web.1.db` follow `web.1`, but another endpoint such as `web.1-debug` may sort between them.
    let mut addresses = Vec::new();
    for (key, row) in from_first {
        let (RowKey::Endpoint(other), RowBody::Endpoint(endpoint)) = (key, &row.body) else {
            break;
        };
        if other == id || other.as_str().starts_with(&secondary_prefix) {
            addresses.extend(endpoint.v4.map(|address| address.to_string()));
            addresses.extend(endpoint.v6.map(|address| address.to_string()));
        } else if other.as_str() > secondary_prefix.as_str() {
            break;
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use model::intent::{Availability, Node, Role, Service};

    use super::*;

    fn intent(revision: u64, on: u64, down: bool) -> Arc<Intent> {
        let mut i = Intent {
            revision,
            ..Intent::default()
        };
        for n in 1..=2 {
            let node = Node {
                hostname: format!("host{n}"),
                role: Role::Worker,
                availability: Availability::Active,
                key: Vec::new(),
                down: down && n != on,
                rpc: None,
                raft: None,
                labels: Default::default(),
                max_tasks: None,
                machine: Default::default(),
            };
            i.nodes.insert(NodeId(n), node);
        }
        let web: Name = "web".parse().unwrap();
        let service = Service {
            index: 1,
            generation: 1,
            ..Service::default()
        };
        i.services.insert(web.clone(), service);
        i.placements
            .insert(web, BTreeMap::from([(NodeId(on), SlotSet::from_iter([1]))]).into());
        Arc::new(i)
    }

    fn status(state: TaskState, restarts: u32, at: u64) -> TaskStatus {
        TaskStatus {
            restarts,
            at,
            ..TaskStatus::of(state)
        }
    }

    fn task_rows(board: &ClusterTasks, reported: &ReportedTasks) -> Vec<(u64, bool, TaskState, u32)> {
        let lines = board.view(&"web".parse().unwrap(), reported, &Facts::default(), Instant::now());
        lines
            .iter()
            .map(|l| (l.node.0, l.desired, l.state, l.restarts))
            .collect()
    }

    fn report(node: u64, status: TaskStatus) -> ReportedTasks {
        BTreeMap::from([(NodeId(node), BTreeMap::from([("web.1".parse().unwrap(), status)]))])
    }

    use TaskState::*;

    #[test]
    fn a_slot_that_moves_leaves_its_history() {
        let (t0, mut board) = (Instant::now(), ClusterTasks::default());
        board.apply_placement(&intent(1, 1, false), t0);
        assert_eq!(task_rows(&board, &ReportedTasks::new()), [(1, true, Assigned, 0)]);
        // A report from a node that does not hold the slot is ignored.
        let mut reported = report(2, status(Failed, 0, 5));
        assert_eq!(task_rows(&board, &reported), [(1, true, Assigned, 0)]);
        reported.extend(report(1, status(Running, 0, 5)));
        assert_eq!(task_rows(&board, &reported), [(1, true, Running, 0)]);
        board.apply_placement(&intent(2, 2, true), t0);
        let reported = ReportedTasks::new();
        assert_eq!(
            task_rows(&board, &reported),
            [(2, true, Assigned, 0), (1, false, Orphaned, 0)]
        );
        // The node was only presumed lost, and reports the real end.
        let past = |s: TaskStatus| PastTasks::from_iter([("web.1".parse().unwrap(), vec![s])]);
        board.record_ends(NodeId(1), &past(status(Shutdown, 0, unix_secs() + 1)));
        assert_eq!(
            task_rows(&board, &reported),
            [(2, true, Assigned, 0), (1, false, Shutdown, 0)]
        );
        board.apply_placement(
            &Arc::new(Intent {
                revision: 3,
                ..Intent::default()
            }),
            t0,
        );
        assert_eq!(task_rows(&board, &reported), []);
    }

    #[test]
    fn a_slot_leaves_no_history_where_nothing_started_it() {
        let (t0, mut board) = (Instant::now(), ClusterTasks::default());
        board.apply_placement(&intent(1, 1, false), t0);
        board.set_idle_nodes(BTreeSet::from([NodeId(1)]));
        board.apply_placement(&intent(2, 2, true), t0);
        assert_eq!(task_rows(&board, &ReportedTasks::new()), [(2, true, Assigned, 0)]);
    }

    #[test]
    fn a_new_leader_hears_the_history_again_and_keeps_as_much_as_is_wanted() {
        let mut board = ClusterTasks::default();
        board.apply_placement(&intent(1, 1, false), Instant::now());
        let ends: Vec<TaskStatus> = (0..8).rev().map(|n| status(Failed, n, 100 + u64::from(n))).collect();
        let past = PastTasks::from_iter([("web.1".parse().unwrap(), ends), ("nope.1".parse().unwrap(), vec![])]);
        let reported = report(1, status(Running, 8, 200));
        for _ in 0..2 {
            board.record_ends(NodeId(1), &past);
            let lines = task_rows(&board, &reported);
            assert_eq!(
                lines,
                [
                    (1, true, Running, 8),
                    (1, false, Failed, 7),
                    (1, false, Failed, 6),
                    (1, false, Failed, 5),
                    (1, false, Failed, 4)
                ]
            );
        }
        // A task that ended without a restart is listed once.
        let done = status(Complete, 8, 300);
        board.record_ends(
            NodeId(1),
            &PastTasks::from_iter([("web.1".parse().unwrap(), vec![done.clone()])]),
        );
        let lines = task_rows(&board, &report(1, done));
        assert_eq!(lines[..2], [(1, true, Complete, 8), (1, false, Failed, 7)]);
        // States that nodes may not report are ignored.
        board.record_ends(
            NodeId(1),
            &PastTasks::from_iter([("web.1".parse().unwrap(), vec![status(Orphaned, 9, 400)])]),
        );
        assert_eq!(task_rows(&board, &ReportedTasks::new())[1].2, Complete);
    }

    #[test]
    fn slots_whose_restarts_are_used_up() {
        let mut board = ClusterTasks::default();
        board.apply_placement(&intent(1, 1, false), Instant::now());
        let mut gone = status(Failed, 3, 5);
        gone.exhausted = true;
        let mut reported = report(1, gone.clone());
        // A report about a slot placed elsewhere does not count.
        reported.extend(report(2, gone));
        let web: Name = "web".parse().unwrap();
        let used: Vec<_> = board.exhausted_slots(&reported).into_iter().collect();
        assert_eq!(used, [((web.clone(), NodeId(1)), SlotSet::from_iter([1]))]);
        board.set_stuck_reason(&web, NodeId(1), Some("no other node may take it".into()));
        let lines = board.view(&web, &reported, &Facts::default(), Instant::now());
        assert!(lines[0].message.ends_with("no other node may take it"), "{lines:?}");
    }

    #[test]
    fn evicted_ends_do_not_return_with_the_next_report() {
        let (mut board, web) = (ClusterTasks::default(), "web".parse::<Name>().unwrap());
        let end = |slot| (EndpointId::task(&web, slot), vec![status(Complete, 0, u64::from(slot))]);
        let mut past: PastTasks = (1..=10_005).map(end).collect();
        // A report may arrive before its service.
        board.record_ends(NodeId(1), &past);
        board.apply_placement(&intent(1, 1, false), Instant::now());
        board.record_ends(NodeId(1), &past);
        board.evict();
        past.extend([end(10_006)]);
        board.record_ends(NodeId(1), &past);
        assert!(board.past[&web].keys().copied().eq(6..=10_006));
    }

    #[test]
    fn a_task_has_the_addresses_of_its_own_endpoints_alone() {
        let mut rows = netd_gossip::facts::Rows::new();
        for (id, host) in [("web.1", 1), ("web.1-debug", 2), ("web.1.db", 3), ("web.10", 4)] {
            let endpoint = serde_json::json!({
                "vni": 4096, "v4": format!("10.0.0.{host}"), "mac": "02:6e:0a:00:00:01", "state": "ready", "listening": [],
            });
            let row = model::Row {
                owner: NodeId(1),
                key: RowKey::Endpoint(id.parse().unwrap()),
                version: 1,
                body: RowBody::Endpoint(serde_json::from_value(endpoint).unwrap()),
            };
            rows.insert(row.key.clone(), row.into());
        }
        let mut facts = Facts::default();
        facts.rows.insert(NodeId(1), rows);

        let addresses = task_addresses(&facts, NodeId(1), &"web.1".parse().unwrap());
        assert_eq!(addresses, ["10.0.0.1", "10.0.0.3"]);
    }
}
