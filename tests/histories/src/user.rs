//! Takes the steps of a history, and checks what a user sees of the settled cluster: invariants 3, 4 and 5.

use std::{collections::BTreeSet, time::Duration};

use cluster::{state::Command, volumes};
use model::{EndpointId, NodeId, intent::Availability};
use stack_edits::{Change, Edit, Mode, Project, Rng, Role, Source};

use crate::{
    disk::is_export,
    history::{Action, Client, Fault, History, NODES, Removal, Step},
    oracle::{Violation, writers_on},
    world::{Interruption, World, remedies::Wait},
};

/// A repair that needs more commands than this goes round in circles.
const MAX_HINTS: usize = 40;

/// The result of one history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub violation: Option<Violation>,
    /// How many databases have found their last row.
    pub rows_found: u32,
    pub hints_followed: u32,
    /// For each deployment by the leader: why it has failed, or `None` after a success.
    pub deployments: Vec<Option<String>>,
    pub trace: Vec<String>,
}

impl History {
    /// Runs the history until its end or its first violation.
    pub fn run(&self, with_trace: bool) -> Report {
        let mut user = User::replay(self, with_trace);
        match &self.compared_edit {
            _ if user.has_failed() => {}
            Some((edit, removal)) => user.compare_clients(User::replay(self, with_trace), edit, *removal),
            None if self.steps.last().is_some_and(|step| step.timing % 2 == 0) => user.check_reboot(),
            None => user.check_second_deployment(),
        }

        Report {
            violation: user.world.oracle.violation,
            rows_found: user.world.oracle.rows_found,
            hints_followed: user.hints_followed,
            deployments: user.world.deployments.results,
            trace: user.world.trace.unwrap_or_default(),
        }
    }
}

struct User {
    world: World,
    project: Project,
    netctl: Client,
    /// Something has happened after which a database may have to wait for the user.
    databases_may_wait: bool,
    /// The same for the services that share their uploads.
    sharers_may_wait: bool,
    hints_followed: u32,
}

impl User {
    /// Takes all steps, and repairs the cluster.
    fn replay(history: &History, with_trace: bool) -> User {
        let mut user = User {
            world: World::new(history),
            project: history.project.clone(),
            netctl: history.netctl,
            databases_may_wait: has_second_server(&history.project),
            sharers_may_wait: false,
            hints_followed: 0,
        };
        user.world.trace = with_trace.then(Vec::new);
        user.deploy_all();

        for step in &history.steps {
            user.take_step(step);
            if user.has_failed() {
                return user;
            }
        }
        user.repair();
        user
    }

    fn has_failed(&self) -> bool {
        self.world.oracle.violation.is_some()
    }

    fn deploy_all(&mut self) {
        for (stack, file) in &self.project.files {
            let client = *self.world.rng.pick(&[self.netctl, Client::Docker]);
            self.world.deploy(stack, file, client, false);
        }
        self.world.settle();
    }

    fn take_step(&mut self, step: &Step) {
        self.world.rng = Rng::new(step.timing);
        self.world.note_event(format_args!("{step}"));
        self.world.oracle.note_disturbance();
        match &step.action {
            Action::Deploy(edit, client, removal) => self.deploy_edit(edit, *client, *removal),
            Action::RollBack => self.roll_back(),
            Action::Fault(fault, node) => self.cause_fault(*fault, *node),
            Action::ChangeLeader => self.world.leader = Default::default(),
            Action::KillLeaderAfter(writes) => {
                let seconds = *self.world.rng.pick(&[0, 3, 15]);
                self.world.interrupt_after(*writes, Interruption::KillLeader(seconds));
            }
            Action::Repair => self.repair(),
        }

        match step.pause {
            Some(seconds) => self.world.pass_seconds(seconds),
            None => self.world.settle(),
        }
    }

    fn deploy_edit(&mut self, edit: &Edit, client: Client, removal: Removal) {
        let edited = self.project.edited_service(edit).cloned();
        if !self.project.apply(edit) {
            return;
        }

        self.databases_may_wait |= has_second_server(&self.project);
        // The old database cannot be sent to files that a replica is only about to create.
        self.databases_may_wait |= edit.change == Change::MajorUpgrade && !self.world.is_settled();
        // The rules hold for sidecars too: one waits for its twin in another stack, or for the files of a removed one.
        let is_of_sidecar = edit.change == Change::Remove && edit.service.starts_with("writer");
        self.sharers_may_wait |=
            is_of_sidecar || (edit.change == Change::CopyStack && has_sidecar_on_bind(&self.project));
        // The user must choose which node's copy a sidecar of a global database gets.
        self.sharers_may_wait |= matches!(edit.change, Change::NewSharedSource { .. })
            && edited.as_ref().is_some_and(|service| service.mode == Mode::Global);
        match edited {
            Some(service) if is_routine(edit.change, &service, removal) => {}
            Some(service) if service.role != Role::Database && edit.change != Change::Add(Role::Database) => {
                self.sharers_may_wait = true
            }
            _ => self.databases_may_wait = true,
        }
        // A sidecar at the database's path passes for the successor of a database that has left the file.
        self.sharers_may_wait |= matches!(edit.change, Change::NewSharedSource { at_same_path: true, .. });
        if matches!(edit.change, Change::Mode(_)) {
            self.note_scaling();
            // This may remove the replica to which a major upgrade is about to hand the files.
            self.databases_may_wait |= edit.service.starts_with("old") && self.has_unfinished_update();
        }

        if removal == Removal::WholeStack || matches!(edit.change, Change::Mode(_)) {
            self.world.finish_deployments();
        }
        if removal == Removal::WholeStack {
            for name in self.world.services_of(&edit.stack).keys() {
                self.world.remove_service(name);
            }
            let pause = self.world.rng.below(10);
            self.world.pass_seconds(pause);
        }
        self.world.deploy(
            &edit.stack,
            &self.project.files[&edit.stack],
            client,
            removal == Removal::Prune,
        );
    }

    fn note_scaling(&mut self) {
        for node in NODES {
            self.world.oracle.note_displacement(node);
        }
    }

    fn roll_back(&mut self) {
        self.world.finish_deployments();
        let intent = self.world.intent();
        let updated = Vec::from_iter(intent.services.iter().filter(|(_, service)| service.previous.is_some()));
        if !updated.is_empty() {
            let name = self.world.rng.pick(&updated).0.clone();
            self.world.propose(Command::Rollback { name });
            self.databases_may_wait = true;
            self.note_scaling();
        }
    }

    fn cause_fault(&mut self, fault: Fault, id: NodeId) {
        let world = &mut self.world;
        world.oracle.has_seen_faults = true;
        if !matches!(fault, Fault::CrashProcesses | Fault::LoseTunnel) {
            world.oracle.note_displacement(id);
        }
        if matches!(
            fault,
            Fault::RebootWithEmptyDisk | Fault::DrainAndPruneVolumes | Fault::PruneVolumes
        ) {
            self.databases_may_wait = true;
            self.sharers_may_wait = true;
        }

        match fault {
            Fault::CrashProcesses => world.node_mut(id).crash_processes(),
            Fault::LoseTunnel => world.node_mut(id).is_isolated = world.nodes[&id].is_on,
            Fault::CutOff => {
                world.oracle.lost_nodes.push(id);
                let intent = world.intent();
                world.node_mut(id).cut_off_at.get_or_insert(intent);
            }
            Fault::PruneVolumes => world.node_mut(id).prune_volumes(),
            Fault::PowerOff => world.node_mut(id).power_off(),
            Fault::Reboot | Fault::RebootWithEmptyDisk => {
                world.node_mut(id).power_off();
                if fault == Fault::RebootWithEmptyDisk {
                    world.node_mut(id).disk.wipe();
                    world.oracle.note_wipe(id);
                }
                let downtime = world.rng.below(20);
                world.pass_seconds(downtime);
                world.node_mut(id).is_on = true;
            }
            Fault::Drain | Fault::DrainAndPruneVolumes => {
                world.oracle.lost_nodes.push(id);
                world.propose(Command::UpdateNode {
                    node: id,
                    update: Availability::Drain.into(),
                });
                if fault == Fault::DrainAndPruneVolumes {
                    world.settle();
                    world.node_mut(id).prune_volumes();
                }
            }
        }
        world.quiet_ticks = 0;
    }

    fn repair(&mut self) {
        self.world.note_event(format_args!("all nodes work again"));
        self.world.oracle.lost_nodes.clear();
        for id in NODES {
            let node = self.world.node_mut(id);
            node.is_on = true;
            node.is_isolated = false;
            node.cut_off_at = None;
            self.world.propose(Command::UpdateNode {
                node: id,
                update: Availability::Active.into(),
            });
        }
        self.follow_hints();

        let notes = Vec::from_iter(
            volumes::all_left_behind(&self.world.intent())
                .into_iter()
                .map(|note| note.message),
        );
        self.world.oracle.check_abandoned_are_named(&self.world.nodes, &notes);
    }

    /// Invariants 3 and 4: nothing waits without a cause, and each hint ends the wait that has named it.
    fn follow_hints(&mut self) {
        let mut followed = None;
        for _ in 0..MAX_HINTS {
            self.world.settle();
            let waits = self.world.list_waits();
            if waits.is_empty() || self.has_failed() {
                return;
            }
            if let Some(wait) = waits.iter().find(|wait| !self.may_wait(wait)) {
                return self.world.oracle.fail(3, format!("a needless wait: {}", wait.message));
            }
            if let Some(wait) = followed.filter(|wait| waits.contains(wait)) {
                return self
                    .world
                    .oracle
                    .fail(4, format!("the hint has not helped: {}", wait.message));
            }

            // A wait for the end of a task can be the consequence of another wait.
            let mut causes = waits.clone();
            causes.retain(|wait| !wait.message.contains("it starts when that task has ended"));
            let wait = self
                .world
                .rng
                .pick(if causes.is_empty() { &waits } else { &causes })
                .clone();
            if self.world.follow_hint(&wait.message).is_none() {
                return self.world.oracle.fail(4, format!("no remedy: {}", wait.message));
            }
            self.hints_followed += 1;
            followed = Some(wait);
        }
        self.world
            .oracle
            .fail(4, format!("the hints go round in circles: {followed:?}"));
    }

    fn may_wait(&self, wait: &Wait) -> bool {
        // A fault can pause an update before it has handed the files over.
        let is_interrupted = self.world.oracle.has_seen_faults && self.has_unfinished_update();
        match self.world.intent().services[&wait.service].spec.env["ROLE"].as_str() {
            "database" | "backup" | "import" => self.databases_may_wait || is_interrupted,
            _ => self.sharers_may_wait,
        }
    }

    /// Invariant 3: whatever runs together also starts together.
    fn check_reboot(&mut self) {
        self.world.note_event(format_args!("all nodes reboot"));
        for node in self.world.nodes.values_mut() {
            node.power_off();
            node.is_on = true;
        }
        self.databases_may_wait = false;
        self.sharers_may_wait = false;
        self.follow_hints();
    }

    /// Invariant 5: deploying the same files again changes nothing.
    fn check_second_deployment(&mut self) {
        // The first deployment takes back what hints and rollbacks have changed, and resumes paused updates.
        self.world.note_event(format_args!("the same files are deployed twice"));
        self.note_scaling();
        self.deploy_all();
        if self.has_unfinished_update() {
            return;
        }

        let before = self.list_processes();
        self.deploy_all();
        if let Some((task, ..)) = before.symmetric_difference(&self.list_processes()).next() {
            self.world
                .oracle
                .fail(5, format!("deploying the same file again starts or stops {task}"));
        }
    }

    fn has_unfinished_update(&self) -> bool {
        let intent = self.world.intent();
        intent
            .services
            .values()
            .any(|service| service.rollout.as_ref().is_some_and(|rollout| rollout.is_open()))
    }

    fn list_processes(&self) -> BTreeSet<(EndpointId, NodeId, Duration)> {
        let nodes = self.world.nodes.values();
        nodes
            .flat_map(|node| {
                node.processes
                    .iter()
                    .map(|(id, process)| (id.clone(), node.id, process.since))
            })
            .collect()
    }

    /// Invariant 5: the client and the order of its calls do not matter. `twin` has had the same history so far.
    fn compare_clients(&mut self, mut twin: User, edit: &Edit, removal: Removal) {
        twin.world.rng = Rng::new(twin.world.rng.below(u64::MAX));
        let common_events = self.world.trace.as_ref().map_or(0, Vec::len);
        let prefix = format!("{}_{}", edit.stack, edit.service);
        let generation_of_original = |world: &World| {
            let intent = world.intent();
            let mut services = intent.services.iter();
            services.find_map(|(name, service)| name.as_str().starts_with(&prefix).then_some(service.generation))
        };
        let original = generation_of_original(&self.world);
        let by_netctl = self.deploy_and_describe(edit, self.netctl, removal);
        let by_docker = twin.deploy_and_describe(edit, Client::Docker, removal);

        // Of two identical services that are created or updated together, either may come first.
        let has_original = original.is_some() && original == generation_of_original(&self.world);
        let is_symmetric = self.project.has_twins() && !(edit.change == Change::Paste && has_original);
        if twin.has_failed() {
            *self = twin;
        } else if by_netctl != by_docker && !is_symmetric {
            let description = format!(
                "only with netctl: {:?}; only with Docker: {:?}",
                &by_netctl - &by_docker,
                &by_docker - &by_netctl
            );
            self.world.oracle.fail(5, description);
            if let (Some(ours), Some(theirs)) = (&mut self.world.trace, twin.world.trace) {
                ours.extend(theirs.into_iter().skip(common_events));
            }
        }
    }

    /// Returns which replicas run after a deployment, and which earlier rows the databases see. New ones may be anywhere.
    fn deploy_and_describe(&mut self, edit: &Edit, client: Client, removal: Removal) -> BTreeSet<String> {
        let last_row = self.world.oracle.rows_written;
        self.world.note_event(format_args!("{edit}; by {client:?}"));
        self.deploy_edit(edit, client, removal);
        self.world.settle();

        let mut outcome = BTreeSet::new();
        for node in self.world.nodes.values() {
            for writer in writers_on(node) {
                let directory = node
                    .disk
                    .directories
                    .get(&writer.source)
                    .filter(|_| self.world.oracle.follows_files(&writer) && !is_export(&writer.source))
                    .filter(|_| edit.change != Change::CopyStack || !writer.service.as_str().starts_with(&edit.stack));
                let rows = Vec::from_iter(
                    directory
                        .into_iter()
                        .flat_map(|directory| directory.rows.range(..=last_row)),
                );
                // Of several replicas on the same files, any may be the server.
                let slot = if has_second_server(&self.project) {
                    0
                } else {
                    writer.slot
                };
                outcome.insert(format!(
                    "{}.{slot} on {} with rows {rows:?}",
                    writer.service, writer.source
                ));
            }
        }
        outcome
    }
}

fn has_sidecar_on_bind(project: &Project) -> bool {
    let mut services = project.files.values().flat_map(|file| file.services.values());
    services.any(|service| service.role == Role::Sidecar && matches!(service.source, Source::Bind(_)))
}

/// Whether two replicas of a database may come to the same files.
fn has_second_server(project: &Project) -> bool {
    let mut services = project.files.values().flat_map(|file| file.services.values());
    services.any(|service| {
        let has_one_server = matches!(service.mode, Mode::Replicas(0 | 1));
        service.exposes_port && !has_one_server && service.source != Source::Image
    })
}

/// Whether this change of `service` must go through without any further command.
fn is_routine(change: Change, service: &stack_edits::Service, removal: Removal) -> bool {
    let removes_leftovers = removal != Removal::Nothing;
    match change {
        Change::Nothing
        | Change::Variable
        | Change::Tag
        | Change::Repository
        | Change::UpdateOrder
        | Change::MajorUpgrade => true,
        // The image's `VOLUME` would start empty if the mount left it.
        Change::Path | Change::Rename { path: true, .. } => false,
        // The user must choose which node's copy to read.
        Change::Add(Role::Backup) => service.mode != Mode::Global,
        Change::Add(role) => role != Role::Database || removal != Removal::WholeStack,
        Change::Mode(mode) => mode != Mode::Global && service.mode != Mode::Global,
        Change::Rename { .. } => removes_leftovers && service.source != Source::Image,
        Change::Remove => removes_leftovers && service.role != Role::Database,
        Change::NewVolume | Change::NewBind | Change::NewSubpath => false,
        Change::NewSharedSource { .. } | Change::DropMount => false,
        Change::Paste | Change::CopyStack => false,
    }
}
