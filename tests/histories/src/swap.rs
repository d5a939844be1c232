//! Fixed histories that no seed draws: replicated databases exchange their volumes, or get ones that hold their update.

use std::collections::BTreeSet;

use cluster::state::Command;
use model::{Name, NodeId, intent::Availability};
use stack_edits::{DATABASE_PATHS, Mode, Rng, Role, Service, Source, StackFile};

use crate::{
    history::{Client, History, NODES, Settings},
    oracle::writers_on,
    world::World,
};

const STACK: &str = "prod";
const REPLICAS: u32 = NODES.len() as u32;

/// A stack of the databases `db0`, `db1` and so on. Each has a volume with its number.
pub struct Swap {
    world: World,
    file: StackFile,
    client: Client,
    replicas: u32,
    /// The volumes that the first deployments have made.
    volumes: BTreeSet<(NodeId, String)>,
}

impl Swap {
    /// Deploys `count` databases with a replica on every node, under strict rules. `seed` decides the client and the timing.
    pub fn new(count: u32, seed: u64) -> Swap {
        Swap::with_replicas(count, REPLICAS, seed)
    }

    /// Deploys `count` databases, whose first replicas are on different nodes.
    pub fn with_replicas(count: u32, replicas: u32, seed: u64) -> Swap {
        Swap::with_settings(Settings::Stay, count, replicas, seed)
    }

    /// Deploys two databases under the policy `move`.
    pub fn with_policy_move(replicas: u32, seed: u64) -> Swap {
        Swap::with_settings(Settings::Move, 2, replicas, seed)
    }

    fn with_settings(settings: Settings, count: u32, replicas: u32, seed: u64) -> Swap {
        let mut world = World::new(&History {
            settings,
            ..History::generate(seed)
        });
        world.rng = Rng::new(seed);
        world.trace = Some(Vec::new());
        let mut swap = Swap {
            client: *world.rng.pick(&[Client::PreviousNetctl, Client::Docker]),
            file: StackFile::default(),
            world,
            replicas,
            volumes: BTreeSet::new(),
        };

        for number in 0..count {
            let mut database = new_database(number, replicas);
            // Under `move`, only exact twins wait for each other.
            if settings != Settings::Stay {
                database.variables.remove("NUMBER");
            }

            swap.set_availability(number, Availability::Pause);
            swap.file.services.insert(format!("db{number}"), database);
            swap.deploy();
            swap.set_availability(number, Availability::Active);
            swap.world.settle();
        }
        swap.volumes = swap.volumes_in_use();
        swap
    }

    fn volumes_in_use(&self) -> BTreeSet<(NodeId, String)> {
        let nodes = self.world.nodes.values();
        nodes
            .flat_map(|node| writers_on(node).map(|writer| (node.id, writer.source)))
            .collect()
    }

    /// Changes the first `count` nodes.
    fn set_availability(&mut self, count: u32, availability: Availability) {
        for node in NODES.into_iter().take(count as usize) {
            self.world.propose(Command::UpdateNode {
                node,
                update: availability.into(),
            });
        }
    }

    /// Edits the file, so that each database has the volume of the next one.
    pub fn rotate_volumes(&mut self) {
        let mut sources = Vec::from_iter(self.file.services.values().map(|service| service.source.clone()));
        sources.rotate_left(1);
        for (service, source) in self.file.services.values_mut().zip(sources) {
            service.source = source;
        }
    }

    /// Edits the file, so that `db0` has `volume`, and is a twin of `db1`.
    pub fn give_first_database(&mut self, volume: &str) {
        let database = self.file.services.get_mut("db0").expect("the file has a database");
        database.source = Source::Volume(volume.to_owned());
        database.variables.insert("NUMBER".to_owned(), "1".to_owned());
    }

    /// Switches each node off in turn. Its slots lose their place if `seconds` exceeds the nodes' grace period.
    pub fn reboot_nodes(&mut self, seconds: u64) {
        for node in NODES {
            self.world.node_mut(node).power_off();
            self.world.pass_seconds(seconds);
            self.world.node_mut(node).is_on = true;
            self.world.note_event(format_args!("node {node} is back"));
            self.world.settle();
        }
    }

    pub fn drain_and_activate_nodes(&mut self) {
        for availability in [Availability::Drain, Availability::Active] {
            self.set_availability(REPLICAS, availability);
            self.world.settle();
        }
    }

    /// Deploys another tag of `db0` while no node is on.
    pub fn update_during_outage(&mut self) {
        for down in [true, false] {
            for node in NODES {
                self.world.node_mut(node).power_off();
                self.world.node_mut(node).is_on = !down;
                self.world.propose(Command::SetNodeDown { node, down });
            }
            if down {
                self.file.services.get_mut("db0").expect("the file has a database").tag += 1;
                self.deploy();
            }
        }
        self.world.settle();
    }

    pub fn run(&mut self, command: Command) {
        self.world.commit(command).expect("the command is valid");
        self.world.settle();
    }

    /// Lists the running tasks, each with its volume and its node.
    pub fn list_writers(&self) -> BTreeSet<String> {
        assert_eq!(self.world.oracle.violation, None, "{}", self.events());
        let writers = self.world.nodes.values().flat_map(writers_on);
        writers.map(|writer| writer.to_string()).collect()
    }

    /// Counts the earlier templates that the log keeps.
    pub fn count_old_templates(&self) -> usize {
        let services = self.world.services_of(STACK).into_values();
        services
            .filter_map(|service| Some(service.rollout?.pending.len()))
            .sum()
    }

    pub fn events(&self) -> String {
        self.world.trace.as_deref().unwrap_or_default().join("\n")
    }

    pub fn hide_circles_from_leader(&mut self) {
        self.world.leader.overlooks_circles = true;
    }

    pub fn deploy(&mut self) {
        self.world.deploy(STACK, &self.file, self.client, false);
        self.world.settle();
    }

    /// Deploys only `db0`, like a client that dies after its first call. That update times out, and is paused.
    pub fn deploy_first_service(&mut self) {
        let mut part = self.file.clone();
        part.services.retain(|name, _| name == "db0");
        self.world.deploy(STACK, &part, Client::Docker, false);
        self.world.settle();
    }

    pub fn scale_to_zero_and_back(&mut self, name: &Name) {
        for replicas in [0, self.replicas] {
            self.world.propose(Command::Scale {
                name: name.clone(),
                replicas,
            });
            self.world.settle();
        }
    }

    pub fn list_waits(&self) -> Vec<String> {
        self.world.list_waits().into_iter().map(|wait| wait.message).collect()
    }

    /// Fails with all events unless every replica runs on the file's volume, and no two databases have ever overlapped.
    pub fn check_completion(&self) -> Result<(), String> {
        let mut faults = self.list_waits();
        faults.extend(
            self.world
                .oracle
                .violation
                .iter()
                .map(|violation| violation.description.clone()),
        );

        for writer in self.world.nodes.values().flat_map(writers_on) {
            let wanted = &self.file.services[without_stack(writer.service.as_str())].source;
            if *wanted != Source::Volume(without_stack(&writer.source).to_owned()) {
                faults.push(format!("{writer} has not been updated"));
            }
        }
        for (node, volume) in self.volumes.symmetric_difference(&self.volumes_in_use()) {
            faults.push(format!("{volume} on node {node} is new, or no longer in use"));
        }
        if faults.is_empty() {
            return Ok(());
        }

        Err(format!("{}\n{}", self.events(), faults.join("\n")))
    }
}

fn without_stack(name: &str) -> &str {
    name.split_once('_').map_or(name, |(_stack, rest)| rest)
}

fn new_database(number: u32, replicas: u32) -> Service {
    Service {
        subpath: None,
        exposes_port: false,
        role: Role::Database,
        dataset: number,
        repository: 0,
        tag: 0,
        variables: [
            ("ROLE".to_owned(), "database".to_owned()),
            ("NUMBER".to_owned(), number.to_string()),
        ]
        .into(),
        source: Source::Volume(format!("data{number}")),
        path: DATABASE_PATHS[0],
        mode: Mode::Replicas(replicas),
        start_first: false,
    }
}
