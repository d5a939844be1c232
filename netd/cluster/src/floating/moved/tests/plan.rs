//! Tables and properties of the plan, in a model of the leader, the nodes and the provider.

use std::{collections::BTreeSet, time::Duration};

use model::{NodeId, reasons::AddressPenalty};
use proptest::prelude::*;

use crate::floating::moved::{
    MovePlanner, MoveStep, RunEnd, Situation, after_failure, after_success,
    plan::PROMPT_MOVES,
    situation::{Fitness, OpenRun, RunState, Standing},
};

const TICK: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long a run that was removed before its end may go on.
const FENCE: Duration = Duration::from_secs(12);
const NODES: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Job {
    Works,
    Fails,
    /// The provider moves the address, but its answer gets lost.
    FailsAfterMoving,
    Hangs,
    LosesManager,
}

struct World {
    now: Duration,
    planner: MovePlanner,
    situation: Situation,
    job: Job,
    fenced_until: Duration,
    /// Where the provider delivers.
    delivers_to: Option<NodeId>,
    /// The start of each run, with its manager.
    starts: Vec<(Duration, NodeId)>,
}

impl World {
    /// Node 1 holds the address.
    fn settled() -> World {
        let mut world = World::new();
        world.pass(5);
        assert_eq!(world.holder(), Some(1));
        world.starts.clear();
        world
    }

    fn new() -> World {
        let nodes = (1..=NODES).map(|id| Standing {
            id: NodeId(id),
            fitness: Fitness::Fit,
            is_prepared: false,
            penalties: BTreeSet::new(),
            is_needed_for_majority: false,
        });
        World {
            now: Duration::ZERO,
            planner: MovePlanner::default(),
            situation: Situation {
                timeout: TIMEOUT,
                nodes: nodes.collect(),
                managers: vec![NodeId(8), NodeId(9)],
                ..Situation::default()
            },
            job: Job::Works,
            fenced_until: Duration::ZERO,
            delivers_to: None,
            starts: Vec::new(),
        }
    }

    fn node(&mut self, id: u64) -> &mut Standing {
        &mut self.situation.nodes[id as usize - 1]
    }

    fn holder(&self) -> Option<u64> {
        self.situation.progress.holder.map(|node| node.0)
    }

    fn elect(&mut self) {
        self.planner = MovePlanner::default();
    }

    /// The whole seconds between the starts of consecutive runs.
    fn gaps(&self) -> Vec<u64> {
        let pairs = self.starts.windows(2);
        pairs.map(|pair| (pair[1].0 - pair[0].0).as_secs()).collect()
    }

    fn pass(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now += TICK;
            self.let_nodes_follow();
            if let Some(step) = self.planner.next_step(self.now, &self.situation) {
                self.carry_out(step);
            }

            let progress = &self.situation.progress;
            if progress.is_settled {
                assert_eq!(progress.chosen, self.delivers_to, "settled at the wrong node");
                assert_eq!(progress.holder, self.delivers_to);
            }
        }
    }

    fn let_nodes_follow(&mut self) {
        let progress = &self.situation.progress;
        for node in &mut self.situation.nodes {
            let should_have = [progress.chosen, progress.holder].contains(&Some(node.id));
            match node.fitness {
                Fitness::Dead | Fitness::Stopped => {}
                Fitness::Unable => node.is_prepared = false,
                _ => node.is_prepared = should_have,
            }
        }
        self.situation.is_fenced = self.now < self.fenced_until;
    }

    fn carry_out(&mut self, step: MoveStep) {
        match step {
            MoveStep::Record(progress) => self.situation.progress = progress,
            MoveStep::Start { holder, manager } => self.start(holder, manager),
            MoveStep::End(end) => {
                let run = self.situation.run.take().unwrap();
                if matches!(run.state, RunState::Going | RunState::Lost) {
                    self.fenced_until = self.now + FENCE;
                }
                let progress = &self.situation.progress;
                self.situation.progress = match end {
                    RunEnd::Succeeded { holder, is_current } => after_success(progress, holder, is_current),
                    RunEnd::Failed(failure) => after_failure(progress, failure.to_string()),
                };
            }
        }
    }

    fn start(&mut self, holder: NodeId, manager: NodeId) {
        let may_overlap = self.situation.run.is_some() || self.now < self.fenced_until;
        assert!(!may_overlap, "two runs overlap");
        let node = self.node(holder.0);
        assert!(node.is_prepared && node.fitness != Fitness::Dead, "{node:?}");

        if self.job != Job::Fails {
            self.delivers_to = Some(holder);
        }
        self.starts.push((self.now, manager));
        self.situation.run = Some(OpenRun {
            generation: self.now.as_millis() as u64,
            holder,
            is_outdated: false,
            state: match self.job {
                Job::Works => RunState::Succeeded,
                Job::Fails | Job::FailsAfterMoving => RunState::Failed,
                Job::Hangs => RunState::Going,
                Job::LosesManager => RunState::Lost,
            },
        });
    }
}

#[test]
fn each_trouble_of_the_holder_has_its_grace() {
    for (fitness, grace) in [
        (Fitness::Dead, 0),
        (Fitness::Leaving, 0),
        (Fitness::Unable, 3),
        (Fitness::Stopped, 30),
    ] {
        let mut world = World::settled();
        world.node(1).fitness = fitness;
        world.pass(grace);
        assert!(world.starts.is_empty(), "{fitness:?}");
        world.pass(1);
        assert_eq!(world.holder(), Some(2), "{fitness:?}");

        world.node(1).fitness = Fitness::Fit;
        world.pass(600);
        assert_eq!((world.holder(), world.starts.len()), (Some(2), 1), "{fitness:?}");
    }
}

#[test]
fn a_paused_holder_and_a_new_leader_move_nothing() {
    let mut world = World::settled();
    world.node(1).fitness = Fitness::KeepsOnly;
    world.elect();
    world.pass(600);
    assert!(world.starts.is_empty());
}

#[test]
fn only_a_strictly_healthier_standby_displaces_the_holder() {
    let lacks = |service: &str| AddressPenalty::NoReadyTask(service.to_owned());
    let mut world = World::settled();
    world.node(1).penalties = [lacks("a"), lacks("b")].into();
    world.node(2).penalties = [lacks("c")].into();
    world.node(3).penalties = [lacks("a"), lacks("b")].into();
    world.pass(60);
    assert_eq!(world.holder(), Some(1));

    world.node(3).penalties = [lacks("a")].into();
    world.pass(10);
    assert_eq!(world.holder(), Some(1));
    world.pass(1);
    assert_eq!(world.holder(), Some(3));
}

#[test]
fn the_first_choice_waits_for_reports_and_spares_the_only_manager() {
    let mut world = World::new();
    world.situation.awaits_reports = true;
    world.node(1).is_needed_for_majority = true;
    world.pass(2);
    assert_eq!(world.situation.progress.chosen, None);
    world.pass(1);
    assert_eq!(world.holder(), Some(2));
}

#[test]
fn a_node_that_was_down_lately_comes_last() {
    let mut world = World::settled();
    world.node(2).fitness = Fitness::Dead;
    world.pass(1);
    world.node(2).fitness = Fitness::Fit;
    world.node(1).fitness = Fitness::Dead;
    world.pass(1);
    assert_eq!(world.holder(), Some(3));
}

#[test]
fn a_holder_without_a_standby_flaps_without_a_run() {
    let mut world = World::settled();
    world.situation.nodes.truncate(1);
    for fitness in [Fitness::Dead, Fitness::Fit].repeat(20) {
        world.node(1).fitness = fitness;
        world.pass(5);
    }
    assert!(world.starts.is_empty());
}

#[test]
fn failed_runs_back_off_and_take_turns_among_the_managers() {
    for (job, gaps) in [
        (Job::Fails, [1, 2, 4, 8, 16, 32, 60, 60]),
        (Job::LosesManager, [12, 12, 12, 12, 16, 32, 60, 60]),
        (Job::Hangs, [32, 32, 32, 32, 36, 52, 80, 80]),
    ] {
        let mut world = World::new();
        world.job = job;
        world.pass(500);
        assert_eq!(world.gaps()[..8], gaps, "{job:?}");
        assert!(world.starts.windows(2).all(|pair| pair[0].1 != pair[1].1));
        assert_eq!(world.holder(), None);
    }
}

#[test]
fn a_missing_manager_counts_as_a_failure() {
    let mut world = World::new();
    world.situation.managers.clear();
    world.pass(10);
    let progress = &world.situation.progress;
    assert_eq!(progress.failures, 4);
    assert!(progress.failure.as_ref().unwrap().contains("no living manager"));
}

#[test]
fn the_way_back_after_a_failed_run_needs_a_run_too() {
    let mut world = World::settled();
    world.job = Job::FailsAfterMoving;
    world.node(1).fitness = Fitness::Leaving;
    world.pass(1);
    assert_eq!((world.holder(), world.delivers_to), (Some(1), Some(NodeId(2))));

    world.job = Job::Works;
    world.node(1).fitness = Fitness::Fit;
    world.node(2).fitness = Fitness::Dead;
    world.pass(2);
    assert_eq!(world.delivers_to, Some(NodeId(1)));
}

#[test]
fn a_run_of_the_former_job_settles_nothing() {
    let mut world = World::new();
    world.job = Job::Hangs;
    world.pass(1);
    let run = world.situation.run.as_mut().unwrap();
    run.is_outdated = true;
    run.state = RunState::Succeeded;
    world.pass(1);
    assert_eq!(world.starts.len(), 2);
}

#[test]
fn a_restore_runs_the_job_again() {
    let mut world = World::settled();
    world.situation.is_restoring = true;
    world.pass(30);
    assert!(world.starts.is_empty());
    world.situation.is_restoring = false;
    world.pass(30);
    assert_eq!(world.starts.len(), 1);
}

#[test]
fn repeated_deaths_slow_the_moves_down_until_a_calm_period() {
    fn kill_only_the_chosen_node(world: &mut World) {
        for node in &mut world.situation.nodes {
            let is_chosen = Some(node.id) == world.situation.progress.chosen;
            node.fitness = if is_chosen { Fitness::Dead } else { Fitness::Fit };
        }
    }

    let mut world = World::settled();
    for _ in 0..200 {
        kill_only_the_chosen_node(&mut world);
        world.pass(1);
    }
    assert_eq!(world.gaps()[..4], [1, 1, 15, 30]);

    for node in &mut world.situation.nodes {
        node.fitness = Fitness::Fit;
    }
    world.pass(301);
    assert_eq!(world.situation.progress.recent_moves, 0);
}

#[derive(Debug, Clone)]
enum Event {
    Node(u64, Fitness),
    Job(Job),
    Election,
}

const FAULTS: [Fitness; 6] = [
    Fitness::Fit,
    Fitness::Fit,
    Fitness::KeepsOnly,
    Fitness::Stopped,
    Fitness::Unable,
    Fitness::Dead,
];
const JOBS: [Job; 5] = [
    Job::Works,
    Job::Fails,
    Job::FailsAfterMoving,
    Job::Hangs,
    Job::LosesManager,
];

/// Events, each with the seconds that pass after it.
fn script(states: Vec<Fitness>, jobs: Vec<Job>) -> impl Strategy<Value = Vec<(Event, u64)>> {
    let event = prop_oneof![
        6 => (1..=NODES, prop::sample::select(states)).prop_map(|(id, fitness)| Event::Node(id, fitness)),
        1 => prop::sample::select(jobs).prop_map(Event::Job),
        1 => Just(Event::Election),
    ];
    prop::collection::vec((event, 0..6_u64), 0..150)
}

fn play(script: Vec<(Event, u64)>) -> World {
    let mut world = World::settled();
    for (event, seconds) in script {
        match event {
            Event::Node(id, fitness) => world.node(id).fitness = fitness,
            Event::Job(job) => world.job = job,
            Event::Election => world.elect(),
        }
        world.pass(seconds);
    }
    world
}

proptest! {
    /// `World` itself asserts that no runs overlap, and that a settled address is where the provider delivers.
    #[test]
    fn the_address_settles_on_the_surviving_node(
        script in script([&FAULTS[..], &[Fitness::Leaving]].concat(), JOBS.into()),
        survivor in 1..=NODES,
    ) {
        let mut world = play(script);
        world.job = Job::Works;
        for id in 1..=NODES {
            world.node(id).fitness = if id == survivor { Fitness::Fit } else { Fitness::Dead };
        }
        world.pass(100);
        prop_assert!(world.situation.progress.is_settled);
        prop_assert_eq!(world.delivers_to, Some(NodeId(survivor)));
    }

    #[test]
    fn flapping_nodes_and_leaders_cause_few_runs(script in script(FAULTS.into(), vec![Job::Works])) {
        let world = play(script);
        // After the prompt moves, two have shorter pauses than a minute. A calm period begins the count anew.
        let per_count = u64::from(PROMPT_MOVES) + 2;
        let limit = per_count * (1 + world.now.as_secs() / 300) + world.now.as_secs() / 60;
        prop_assert!(world.starts.len() as u64 <= limit, "{:?}", world.starts);
    }
}
