//! Draws a history from a seed, and shrinks one that fails.

use std::fmt;

use model::NodeId;
use stack_edits::{Edit, Project, Rng};

pub(crate) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// From this seed on, a database's new source often has a second writer. Earlier seeds keep their meaning, since CI runs
/// those that have found a fault.
pub const FIRST_SEED_WITH_SHARED_SOURCES: u64 = 1_000_000;

/// From this seed on, netd knows the databases by their port. They scale, have subpaths, and may be on shared storage,
/// while nodes are cut off or pruned.
pub const FIRST_SEED_WITH_KNOWN_DATABASES: u64 = 2_000_000;

/// From this seed on, the leader runs most deployments. They overlap, and leaders die between their writes. The even
/// seeds have known databases, and the odd ones shared sources.
pub const FIRST_SEED_WITH_CONTROLLER: u64 = 3_000_000;

type DrawEdit = fn(&mut Rng, &Project) -> Edit;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Client {
    /// Submits the whole file to the leader's controller, and need not live any longer.
    Netctl,
    /// The netctl of the previous release knows the whole file, and makes the calls itself.
    PreviousNetctl,
    /// netd-docker-api learns of the file's services one by one.
    Docker,
}

/// The cluster's policy for data. Each includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Settings {
    Move,
    /// `volumes=stay` in a cluster that has not finished its upgrade to format 7.
    NamedInFormat6,
    /// `volumes=stay-all` in such a cluster.
    AllDataInFormat6,
    /// The default.
    Stay,
}

/// What a deployment removes before it writes its services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    Nothing,
    Prune,
    WholeStack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    CrashProcesses,
    Reboot,
    RebootWithEmptyDisk,
    PowerOff,
    Drain,
    DrainAndPruneVolumes,
    LoseTunnel,
    /// The node hears of nobody, and its tasks run on.
    CutOff,
    PruneVolumes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Deploy(Edit, Client, Removal),
    /// Rolls back one of the services that have a previous specification.
    RollBack,
    Fault(Fault, NodeId),
    ChangeLeader,
    /// The leader will die after so many further writes of its controller.
    KillLeaderAfter(u32),
    /// Brings all nodes back, and follows hints until nothing waits.
    Repair,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) action: Action,
    /// Seconds until the next step. `None` waits until the cluster has settled.
    pub(crate) pause: Option<u64>,
    /// Seeds the step's delays and orders, so that they stay the same if other steps are left out.
    pub(crate) timing: u64,
}

/// The first deployment of a project, and what happens afterwards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    pub(crate) settings: Settings,
    pub(crate) confines_workers: bool,
    /// The client that is compared with Docker's, and makes half of the first and the last deployments.
    pub(crate) netctl: Client,
    pub(crate) project: Project,
    pub(crate) steps: Vec<Step>,
    /// A last edit, for the repaired cluster. The history then runs once for each client, with the same outcome.
    pub(crate) compared_edit: Option<(Edit, Removal)>,
}

impl History {
    /// Draws a history for a cluster in the present format.
    pub fn generate(seed: u64) -> History {
        let mut history = History::generate_in_any_format(seed);
        if history.settings != Settings::Move {
            history.settings = Settings::Stay;
        }
        history
    }

    /// Like [`History::generate`], but some of the earlier seeds get a cluster in format 6.
    ///
    /// That format must place replicas as release 0.6 does, with its faults. So only chosen seeds run in it.
    pub fn generate_in_any_format(seed: u64) -> History {
        use Settings::{AllDataInFormat6, Move, NamedInFormat6, Stay};

        let has_controller = seed >= FIRST_SEED_WITH_CONTROLLER;
        let knows_databases = seed >= FIRST_SEED_WITH_KNOWN_DATABASES && (!has_controller || seed.is_multiple_of(2));
        let rng = &mut Rng::new(seed);
        let (draw_edit, mut project, settings): (DrawEdit, _, &[Settings]) = if knows_databases {
            let project = Project::random_with_known_databases(rng);
            (Edit::random_with_scaling, project, &[Move, Stay, Stay, Stay])
        } else {
            let draw_edit = match seed {
                FIRST_SEED_WITH_SHARED_SOURCES.. => Edit::random_with_shared_sources,
                _ => Edit::random,
            };
            (
                draw_edit,
                Project::random(rng),
                &[Move, NamedInFormat6, AllDataInFormat6, Stay, Stay],
            )
        };
        let mut history = History {
            settings: *rng.pick(settings),
            confines_workers: rng.percent(25),
            netctl: Client::PreviousNetctl,
            project: project.clone(),
            steps: Vec::new(),
            compared_edit: None,
        };

        for _ in 0..2 + rng.below(8) {
            let action = if knows_databases && rng.percent(15) {
                let fault = *rng.pick(&[Fault::CutOff, Fault::CutOff, Fault::PruneVolumes]);
                Action::Fault(fault, *rng.pick(&NODES))
            } else {
                random_action(rng, &mut project, draw_edit)
            };
            history.steps.push(Step {
                action,
                pause: rng.percent(30).then(|| rng.below(8)),
                timing: rng.below(u64::MAX),
            });
        }
        if rng.percent(20) {
            history.compared_edit = Some((draw_edit(rng, &project), *rng.pick(&[Removal::Nothing, Removal::Prune])));
        }
        if has_controller {
            history.hand_deployments_to_leader(rng);
        }
        history
    }

    fn hand_deployments_to_leader(&mut self, rng: &mut Rng) {
        self.netctl = Client::Netctl;
        for mut step in std::mem::take(&mut self.steps) {
            if let Action::Deploy(_, client, _) = &mut step.action
                && rng.percent(85)
            {
                *client = Client::Netctl;
                step.pause = rng.percent(60).then(|| rng.below(8));
                let kill = Step {
                    action: Action::KillLeaderAfter(1 + rng.below(8) as u32),
                    pause: Some(0),
                    timing: rng.below(u64::MAX),
                };
                self.steps.extend(rng.percent(60).then_some(kill));
            }
            self.steps.push(step);
        }
    }

    /// Simplifies the history for as long as it still violates `invariant`.
    pub fn shrink(mut self, invariant: u8) -> History {
        loop {
            let mut candidates = self.list_simpler().into_iter();
            match candidates.find(|simpler| {
                simpler
                    .run(false)
                    .violation
                    .is_some_and(|found| found.invariant == invariant)
            }) {
                Some(simpler) => self = simpler,
                None => return self,
            }
        }
    }

    fn list_simpler(&self) -> Vec<History> {
        let mut simpler = vec![
            History {
                compared_edit: None,
                ..self.clone()
            },
            History {
                confines_workers: false,
                ..self.clone()
            },
        ];
        for position in (0..self.steps.len()).rev() {
            let mut shorter = self.clone();
            shorter.steps.remove(position);
            simpler.push(shorter);
        }
        for position in 0..self.steps.len() {
            let mut slower = self.clone();
            slower.steps[position].pause = None;
            simpler.push(slower);
        }

        let mut database_alone = self.clone();
        for file in database_alone.project.files.values_mut() {
            file.services
                .retain(|_, service| service.role == stack_edits::Role::Database);
        }
        simpler.push(database_alone);

        simpler.retain(|history| history != self);
        simpler
    }
}

fn random_action(rng: &mut Rng, project: &mut Project, draw_edit: DrawEdit) -> Action {
    const FAULTS: [Fault; 8] = [
        Fault::CrashProcesses,
        Fault::Reboot,
        Fault::RebootWithEmptyDisk,
        Fault::PowerOff,
        Fault::Drain,
        Fault::DrainAndPruneVolumes,
        Fault::LoseTunnel,
        Fault::LoseTunnel,
    ];

    match rng.below(100) {
        0..55 => {
            let edit = draw_edit(rng, project);
            project.apply(&edit);
            let removal = match rng.below(10) {
                0 => Removal::WholeStack,
                1..6 => Removal::Prune,
                _ => Removal::Nothing,
            };
            Action::Deploy(edit, *rng.pick(&[Client::PreviousNetctl, Client::Docker]), removal)
        }
        55..80 => Action::Fault(*rng.pick(&FAULTS), *rng.pick(&NODES)),
        80..83 => Action::RollBack,
        83..86 => Action::ChangeLeader,
        _ => Action::Repair,
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.action {
            Action::Deploy(edit, client, removal) => write!(f, "{edit}; by {client:?}, removal: {removal:?}")?,
            Action::Fault(fault, node) => write!(f, "host{}: {fault:?}", node.0)?,
            other => write!(f, "{other:?}")?,
        }
        self.pause
            .map_or(Ok(()), |seconds| write!(f, "; next step after {seconds} s"))
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let workers = if self.confines_workers {
            ", confined workers"
        } else {
            ""
        };
        write!(f, "  {:?}{workers}", self.settings)?;
        for (name, service) in self.project.files.values().flat_map(|file| &file.services) {
            let order = if service.start_first { ", start-first" } else { "" };
            write!(f, "; {name}: {:?}, {:?}{order}", service.source, service.mode)?;
        }

        for step in &self.steps {
            write!(f, "\n  {step}")?;
        }
        if let Some((edit, removal)) = &self.compared_edit {
            write!(f, "\n  Repair\n  {edit}; by each client, removal: {removal:?}")?;
        }
        Ok(())
    }
}
