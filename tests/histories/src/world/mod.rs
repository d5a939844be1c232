//! A cluster of three simulated nodes, its log and its clock.

mod admission;
mod controller;
mod deploy;
mod leader;
mod observer;
// A symbolic link to the leader's private module.
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the leader uses more of it than the simulation does"
)]
mod records;
pub(crate) mod remedies;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use cluster::{
    fences,
    settings::SettingsChange,
    state::{Command, CommandRefusal, Envelope, InitCluster, NewNode, State},
};
use model::{
    EndpointId, EndpointRow, EndpointState, Intent, Mac, Name, NodeId, Row, RowBody, RowKey,
    fields::{ClusterFields, ObjectPatch, Patch},
    intent::Role,
};
use netd_gossip::facts::Facts;
use stack_edits::Rng;

use self::{controller::Deployments, leader::LeaderMemory};
pub(crate) use self::{controller::Interruption, deploy::ConvertedFile};
use crate::{
    history::{History, NODES, Settings},
    node::{Node, Tick, hostname},
    oracle::Oracle,
};

/// After so many ticks without an event, only a timer can cause the next one.
const REACTION_TICKS: u32 = 3;
/// The jumps of the clock by which [`World::settle`] then looks for such timers, in seconds.
const JUMPS: [u64; 4] = [6, 20, 100, 1];
const MAX_TICKS_TO_SETTLE: u32 = 1000;

pub(crate) struct World {
    state: State,
    pub(crate) deployments: Deployments,
    pub(crate) leader: LeaderMemory,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) oracle: Oracle,
    pub(crate) now: Duration,
    settled_at: Duration,
    /// Decides delays, and the order of simultaneous events.
    pub(crate) rng: Rng,
    /// Ticks since the last event.
    pub(crate) quiet_ticks: u32,
    /// The service of each process that has started, in their order.
    pub(crate) starts: Vec<Name>,
    /// All events, if they were asked for.
    pub(crate) trace: Option<Vec<String>>,
}

impl World {
    pub(crate) fn new(history: &History) -> World {
        let mut world = World {
            state: State::default(),
            deployments: Deployments::default(),
            leader: LeaderMemory::default(),
            nodes: NODES.map(|id| (id, Node::new(id))).into(),
            oracle: Oracle::new(history.settings),
            now: Duration::ZERO,
            settled_at: Duration::ZERO,
            rng: Rng::new(0),
            quiet_ticks: 0,
            starts: Vec::new(),
            trace: None,
        };
        world.form_cluster(history).expect("the cluster is valid");
        world
    }

    fn form_cluster(&mut self, history: &History) -> Result<(), CommandRefusal> {
        self.commit(Command::InitCluster(InitCluster {
            cluster: "0123456789abcdef0123456789abcdef".into(),
            node: new_node(NODES[0], Role::Manager),
            settings: model::ClusterSettings {
                default_addr_pool6: "fd12:3456:789a::/48".parse().ok(),
                ..Default::default()
            },
            default_network: Default::default(),
            avoid: Vec::new(),
            secrets: BTreeMap::new(),
        }))?;
        for node in &NODES[1..] {
            self.commit(Command::AddNode(new_node(*node, Role::Worker)))?;
        }

        let (format, volumes) = match history.settings {
            Settings::Move => (model::format::CURRENT, "move"),
            Settings::NamedInFormat6 => (model::Release(0, 6), "stay"),
            Settings::AllDataInFormat6 => (model::Release(0, 6), "stay-all"),
            Settings::Stay => (model::format::CURRENT, "stay"),
        };
        let mut fields = ClusterFields::default();
        fields.format = Some(format);
        fields.acme_email = Some("admin@example.com".to_owned());
        fields.strict_protection = format == model::format::CURRENT;
        fields.worker_access = history.confines_workers.then_some(model::api::CallerRole::Read);

        let change = SettingsChange::parse([("volumes".into(), volumes.into())].into(), &fields);
        let fields = change.expect("the setting exists").fields;
        let patch = ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &fields));
        self.commit(Command::SetFields { patch, command: None })
    }

    pub(crate) fn intent(&self) -> Arc<Intent> {
        self.state.intent()
    }

    pub(crate) fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("no node leaves the cluster")
    }

    pub(crate) fn commit(&mut self, command: Command) -> Result<(), CommandRefusal> {
        let index = self.state.applied() + 1;
        let envelope = Envelope {
            request: index.into(),
            time_ms: self.now.as_millis() as u64,
            command,
        };
        let (revision, _) = self.state.apply(index, &envelope)?;
        if revision == index {
            self.oracle.note_updates(&self.state.intent());
            match &envelope.command {
                Command::CreateService { name, .. } => self.note_event(format_args!("  log: create {name}")),
                Command::ReplaceService { name, .. } => self.note_event(format_args!("  log: update {name}")),
                command => self.note_event(format_args!("  log: {command:?}")),
            }
        }
        Ok(())
    }

    /// Commits a command whose sender can live with a refusal.
    pub(crate) fn propose(&mut self, command: Command) {
        let _ = self.commit(command);
    }

    pub(crate) fn note_event(&mut self, event: fmt::Arguments<'_>) {
        self.quiet_ticks = 0;
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>5} s {event}", self.now.as_secs()));
        }
    }

    pub(crate) fn pass_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.tick(1);
        }
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.settled_at == self.now && !self.is_deploying()
    }

    /// Lets time pass until nothing happens any more.
    pub(crate) fn settle(&mut self) {
        for _ in 0..MAX_TICKS_TO_SETTLE {
            let seconds = match self.quiet_ticks.checked_sub(REACTION_TICKS) {
                None => Some(1),
                Some(jump) => JUMPS.get(jump as usize).copied(),
            };
            match seconds {
                Some(seconds) if self.oracle.violation.is_none() => self.tick(seconds),
                _ if self.is_deploying() => return self.oracle.fail(8, "a deployment never ends".to_owned()),
                _ => return self.settled_at = self.now,
            }
        }
        self.oracle.fail(4, "the cluster never comes to rest".to_owned());
    }

    fn tick(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        self.oracle.now = self.now;
        self.quiet_ticks += 1;

        let facts = self.gossip_endpoints();
        for id in NODES {
            if self.nodes[&id].is_on {
                self.run_node(id, &facts);
            }
        }
        self.run_leader();
        if self.quiet_ticks <= REACTION_TICKS {
            self.run_volume_round();
        }

        if self.nodes.values().any(Node::is_busy) {
            self.quiet_ticks = self.quiet_ticks.min(REACTION_TICKS - 1);
        }
    }

    fn run_node(&mut self, id: NodeId, facts: &Facts) {
        let intent = self.nodes[&id].cut_off_at.clone().unwrap_or_else(|| self.intent());
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let mut tick = Tick {
            now: self.now,
            intent: &intent,
            rng: &mut self.rng,
            started: Vec::new(),
            reported: Vec::new(),
        };
        if node.is_reachable() {
            node.follow_assignments(facts, &mut tick);
        }
        node.run_tasks(&mut tick);

        let is_running = |name: &Name, slot| node.slots.contains_key(&EndpointId::task(name, slot));
        let mut ended_fences = fences::liftable_fences(&intent, id, is_running);
        ended_fences.retain(|_| node.is_reachable());

        let Tick { started, reported, .. } = tick;
        for (task, status) in reported {
            self.note_event(format_args!(
                "  host{}: {task} of generation {}: {:?} {}",
                id.0, status.generation, status.state, status.message
            ));
        }
        for fence in ended_fences {
            self.propose(Command::LiftFence(fence));
        }
        for task in started {
            let is_additional = task.slot().is_some_and(|(name, slot)| {
                intent
                    .services
                    .get(&name)
                    .is_some_and(|service| cluster::volumes::is_surge(service, slot))
            });
            self.oracle.run_process(&mut self.nodes, id, &task, is_additional);
            if let Some((service, _)) = task.slot() {
                self.note_start(service);
            }
        }
    }

    fn note_start(&mut self, service: Name) {
        if let Some((owner, _step)) = service.as_str().split_once("-pre-start-") {
            let processes = self.nodes.values().flat_map(|node| node.processes.keys());
            if processes
                .filter_map(EndpointId::slot)
                .any(|(name, _)| name.as_str() == owner)
            {
                self.oracle.fail(8, format!("{service} starts while {owner} runs"));
            }
        }
        self.starts.push(service);
    }

    /// Returns the endpoints of the tasks. One that moves, or has a rival on shared storage, waits for the end of those.
    fn gossip_endpoints(&self) -> Facts {
        let mut facts = Facts::default();
        for node in self.nodes.values() {
            for (id, _) in node.slots.iter().filter(|(_, slot)| slot.has_endpoint) {
                let key = RowKey::Endpoint(id.clone());
                let row = Row {
                    owner: node.id,
                    key: key.clone(),
                    version: 1,
                    body: RowBody::Endpoint(endpoint_of(id)),
                };
                facts.rows.or_default(node.id).insert(key, row.into());
            }
        }
        facts
    }
}

fn new_node(id: NodeId, role: Role) -> NewNode {
    NewNode {
        hostname: hostname(id),
        role,
        key: vec![id.0 as u8; 32],
        rpc: (role == Role::Manager).then(|| "198.18.0.1:2377".to_owned()),
    }
}

fn endpoint_of(id: &EndpointId) -> EndpointRow {
    let (service, slot) = id.slot().unzip();
    EndpointRow {
        vni: 4096.try_into().expect("a valid VNI"),
        v4: None,
        v6: None,
        mac: Mac([2, 0, 0, 0, 0, 1]),
        service,
        slot,
        state: EndpointState::Draining,
        listening: Vec::new(),
        ipv4_only: false,
        ipv4_ports: Default::default(),
        awaits_ack: false,
        probe_key: None,
        namespace_fault: None,
        unlisted_ports: Vec::new(),
        has_bound_target: false,
        is_beside_gateway: false,
        has_served: false,
        extras: Default::default(),
    }
}
