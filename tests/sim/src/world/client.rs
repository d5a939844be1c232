//! Simulated clients: they send requests, retry, and record the replies.

use std::collections::VecDeque;

use cluster::state::{Applied, Command, Secret, TOKEN_WORKER};
use model::{
    Name, NetworkSpec, NodeId, PortSpec, ServiceSpec,
    fields::{NetworkFields, ObjectPatch, Patch},
    ids::Proto,
    intent::{Availability, Role},
    settings::{Change, Key, Value},
    spec::{Order, RollingUpdate},
};
use netd_raft::node::RequestError;

use super::World;
use crate::{
    event::{ClientReply, ClientRequest, Event},
    keys,
    oracle::{Check, gave},
    script::{CLIENTS, MAX_HOSTS, Want},
};

/// The index of the client that acts for a host.
pub(crate) const fn of_host(host: usize) -> usize {
    CLIENTS as usize + host
}

/// The index of the administrator's client.
pub(crate) const ADMIN: usize = CLIENTS as usize + MAX_HOSTS as usize;
/// Clients in all.
pub(crate) const ALL: usize = LeaderTask::Fences.client(MAX_HOSTS as usize);
/// Tries of a client of the script before it gives up.
const TRIES: u32 = 14;

/// A leader's tasks that propose commands. Each has a client of its own, so that they run concurrently.
#[derive(Clone, Copy)]
pub(super) enum LeaderTask {
    Demotion,
    Addresses,
    NodeMonitor,
    KeyRotation,
    /// Other nodes use it too, for their own fences.
    Fences,
}

impl LeaderTask {
    pub(super) const fn client(self, host: usize) -> usize {
        ADMIN + 1 + self as usize * MAX_HOSTS as usize + host
    }
}

/// The reason for a request.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Purpose {
    /// The script wants it.
    Script,
    /// A host joins.
    Join(usize),
    /// A host that lost its log asks for its id.
    WhoAmI,
    /// The host needs a new Raft id.
    Renew,
    /// Nothing waits for it.
    Other,
}

#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub ask: ClientRequest,
    pub purpose: Purpose,
    /// To two managers at once.
    pub twice: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Client {
    pub queue: VecDeque<Job>,
    current: Option<Current>,
}

#[derive(Debug)]
struct Current {
    job: Job,
    request: u128,
    floor: u64,
    turn: u32,
    hint: Option<usize>,
}

impl Client {
    pub(crate) fn is_idle(&self) -> bool {
        self.current.is_none() && self.queue.is_empty()
    }
}

fn name(kind: &str, n: u8) -> Name {
    // Letters, a hyphen and a digit are a name.
    format!("{kind}-{n}").parse().unwrap_or_else(|_| unreachable!())
}

impl World {
    /// The request for a scripted `want`, or `None` if it does not apply now.
    pub(crate) fn asked(&mut self, want: &Want) -> Option<ClientRequest> {
        self.unique += 1;
        let node = |host: u8| self.hosts.get(usize::from(host)).and_then(|h| h.node);
        let network = |n: u8| match n {
            0 => "default".parse().unwrap_or_else(|_| unreachable!()),
            n => name("net", n),
        };
        let vni = |n: u8| self.oracle.state.intent().networks.get(&network(n)).map(|n| n.vni);
        let command = match *want {
            Want::Read { register } => return Some(ClientRequest::Read(register)),
            Want::Write { register } => {
                let value = Secret(self.unique.to_le_bytes().to_vec());
                Command::SetSecrets([(format!("r{register}"), Some(value))].into())
            }
            Want::Create {
                service,
                network: n,
                replicas,
            } => Command::CreateService {
                name: name("svc", service),
                spec: ServiceSpec {
                    networks: vec![network(n)],
                    replicas,
                    command: vec!["run".into()],
                    ..ServiceSpec::default()
                },
            },
            Want::SmallNetwork { network: n, prefix } => {
                let mut fields = NetworkFields::default();
                fields.small_subnet = true;
                let spec = NetworkSpec {
                    subnet: World::subnet(n).subnets(prefix).ok()?.next(),
                    ..NetworkSpec::default()
                };
                let patch = ObjectPatch::Network(network(n), Patch::between(&NetworkFields::default(), &fields));
                Command::CreateNetwork {
                    name: network(n),
                    spec,
                    avoid: vec![],
                }
                .with_fields(patch)
            }
            Want::Addressed {
                service,
                network: n,
                replicas,
                first,
                keep,
            } => {
                let mut spec = ServiceSpec {
                    networks: vec![network(n)],
                    replicas,
                    command: vec!["run".into()],
                    ..ServiceSpec::default()
                };
                let listed = first
                    .into_iter()
                    .flat_map(|first| World::subnet(n).hosts().skip(first as usize - 1).take(3));
                spec.fixed_ips = listed.map(Into::into).collect();
                spec.keep_ips = keep;
                self.awaiting_room.push(Command::CreateService {
                    name: name("svc", service),
                    spec,
                });
                return None;
            }
            Want::Writer {
                service,
                replicas,
                cut_off_ms,
                grace_ms,
            } => {
                let mut spec = ServiceSpec {
                    replicas,
                    command: vec!["write".into()],
                    stop_grace_ms: grace_ms,
                    ..ServiceSpec::default()
                };
                spec.stop_when_cut_off_ms = Some(cut_off_ms);
                spec.update.order = Order::StopFirst;
                spec.update.monitor_ms = 100;
                spec.rollback = spec.update.clone();
                let name = name("svc", service);
                match self.oracle.state.intent().services.get(&name) {
                    Some(old) => Command::ReplaceService {
                        name,
                        spec,
                        seen: old.changed,
                    },
                    None => Command::CreateService { name, spec },
                }
            }
            Want::Scale { service, replicas } => Command::Scale {
                name: name("svc", service),
                replicas,
            },
            Want::Update {
                service,
                release,
                parallelism,
                first,
            } => {
                let name = name("svc", service);
                let intent = self.oracle.state.intent();
                let old = intent.services.get(&name)?;
                let update = RollingUpdate {
                    parallelism,
                    order: if first { Order::StartFirst } else { Order::StopFirst },
                    monitor_ms: 100,
                    ..RollingUpdate::default()
                };
                let spec = ServiceSpec {
                    command: vec![format!("run-{release}")],
                    rollback: update.clone(),
                    update,
                    ..old.spec.clone()
                };
                Command::ReplaceService {
                    spec,
                    seen: old.changed,
                    name,
                }
            }
            Want::Rollback { service } => Command::Rollback {
                name: name("svc", service),
            },
            Want::Publish { service, port } => Command::Publish {
                service: name("svc", service),
                port: PortSpec::new(port, port, Proto::Tcp),
            },
            Want::RemoveService { service } => Command::RemoveService {
                name: name("svc", service),
            },
            Want::Network { network: n } => Command::CreateNetwork {
                name: network(n),
                spec: NetworkSpec {
                    subnet: Some(World::subnet(n)),
                    ..NetworkSpec::default()
                },
                avoid: vec![],
            },
            Want::RemoveNetwork { network: n } => Command::RemoveNetwork { name: network(n) },
            Want::Availability { host, to } => Command::UpdateNode {
                node: node(host)?,
                update: match to {
                    0 => Availability::Active,
                    1 => Availability::Pause,
                    _ => Availability::Drain,
                }
                .into(),
            },
            Want::RotateCa => keys::rotate_ca(&self.oracle.state)?,
            Want::GossipKeyPeriod { secs } => Command::UpdateSettings(vec![Change {
                key: Key::GossipKeyRotation,
                value: Value::Time(secs * 1000),
            }]),
            Want::Block { host, network: n } => Command::AssignBlock {
                node: node(host)?,
                vni: vni(n)?,
            },
            Want::Setting { hours } => Command::UpdateSettings(vec![Change {
                key: Key::CertExpiry,
                value: Value::Time(hours * 3_600_000),
            }]),
            Want::Swap { old } => {
                let token = Secret(self.unique.to_be_bytes().to_vec());
                Command::ReplaceSecrets {
                    seen: self.oracle.state.secrets_at().saturating_sub(u64::from(old)),
                    secrets: [(TOKEN_WORKER.into(), Some(token))].into(),
                    trust: self.oracle.state.intent().trust.clone(),
                }
            }
            Want::Stranger => Command::Join {
                node: self.newcomer(usize::from(MAX_HOSTS) + 1, Role::Worker),
                secret: Secret(b"what a stranger made up".to_vec()),
                availability: Availability::Active,
            },
            Want::Remove { host } => {
                let node = node(host)?;
                if !self.is_manager(node) {
                    return None;
                }
                Command::RemoveNode { node }
            }
            // Agents give back their own blocks, when nothing is in them.
            Want::Release { .. } if self.script.shape.agents => return None,
            Want::Release { host, network: n } => {
                let (node, vni) = (node(host)?, vni(n)?);
                let intent = self.oracle.state.intent();
                let blocks = intent.blocks.get(&vni)?;
                let last = blocks.iter().rev().find(|b| *b.1 == node)?;
                Command::ReleaseBlocks {
                    node,
                    vni,
                    blocks: vec![*last.0],
                }
            }
        };
        Some(ClientRequest::Propose(Box::new(command)))
    }

    /// Puts a job into a client's queue.
    pub(crate) fn ask(&mut self, client: usize, job: Job) {
        self.clients[client].queue.push_back(job);
        if self.clients[client].current.is_none() {
            self.next_job(client);
        }
    }

    /// A command on behalf of a host or the administrator.
    pub(crate) fn order(&mut self, client: usize, command: Command, purpose: Purpose) {
        let job = Job {
            ask: ClientRequest::Propose(Box::new(command)),
            purpose,
            twice: false,
        };
        self.ask(client, job);
    }

    fn next_job(&mut self, client: usize) {
        let Some(job) = self.clients[client].queue.pop_front() else {
            return;
        };
        let request = self.new_request();
        self.clients[client].current = Some(Current {
            job,
            request,
            floor: self.oracle.floor,
            turn: 0,
            hint: None,
        });
        self.try_now(client);
    }

    /// Sends the next attempt, unless the event is outdated.
    pub(crate) fn on_try(&mut self, client: usize, request: u128, turn: u32) {
        let due = |c: &Current| c.request == request && c.turn == turn;
        if self.clients[client].current.as_ref().is_some_and(due) {
            self.try_now(client);
        }
    }

    fn try_now(&mut self, client: usize) {
        let request = self.new_request();
        let floor = self.oracle.floor;
        let Some(c) = self.clients[client].current.as_mut() else {
            return;
        };
        c.turn += 1;
        if c.turn > TRIES && c.job.purpose == Purpose::Script && !self.quiet {
            // Give up; the outcome stays unknown.
            self.clients[client].current = None;
            return self.next_job(client);
        }
        if !matches!(c.job.ask, ClientRequest::Propose(_)) {
            // Each try is a read of its own.
            (c.request, c.floor) = (request, floor);
        }
        let (request, turn, ask, twice) = (c.request, c.turn, c.job.ask.clone(), c.job.twice);
        let hint = c.hint.take();
        let managers: Vec<usize> = self.managers().collect();
        let any = self.rng.pick(&managers).copied().unwrap_or(0);
        let host = hint.unwrap_or(any);
        self.send_ask(client, host, request, ask.clone());
        if twice && turn == 1 {
            let other = self.rng.pick(&managers).copied().unwrap_or(0);
            self.send_ask(client, other, request, ask);
        }
        let patience = self.rng.range(300_000, 900_000);
        self.plan(patience, Event::Try { client, request, turn });
    }

    fn send_ask(&mut self, client: usize, host: usize, request: u128, ask: ClientRequest) {
        let (loss, way) = (self.net.weather.loss, self.net.way(&mut self.rng));
        if !self.rng.chance(loss) {
            self.plan(
                way,
                Event::Ask {
                    host,
                    client,
                    request,
                    ask,
                },
            );
        }
    }

    pub(crate) fn on_told(&mut self, client: usize, request: u128, told: ClientReply) -> Check {
        let Some(c) = self.clients[client].current.as_mut().filter(|c| c.request == request) else {
            return Ok(());
        };
        match told {
            ClientReply::Done(outcome) => {
                let floor = c.floor;
                let purpose = c.job.purpose.clone();
                self.oracle.acknowledged(request, &outcome, floor)?;
                self.acknowledged += 1;
                self.clients[client].current = None;
                self.done(client, &purpose, gave(&outcome).cloned());
                self.next_job(client);
            }
            ClientReply::Read(index, value) => {
                match c.job.ask {
                    ClientRequest::Read(register) => {
                        self.oracle.read(register, index, value, c.floor)?;
                        self.reads += 1;
                    }
                    ClientRequest::Raft(_) => {
                        let host = client - of_host(0);
                        let h = &mut self.hosts[host];
                        if h.used == h.asked_with {
                            h.tainted = Some(value);
                        }
                    }
                    ClientRequest::Propose(_) => {}
                }
                self.clients[client].current = None;
                self.next_job(client);
            }
            ClientReply::Not(why) => {
                let turn = c.turn;
                let leader = match why {
                    RequestError::NotLeader { leader } | RequestError::Unknown { leader } => leader,
                    _ => None,
                };
                let hint = leader.and_then(|l| self.homes.get(&l).copied());
                if let Some(c) = self.clients[client].current.as_mut() {
                    c.hint = hint;
                }
                let pause = self.rng.range(5_000, 60_000);
                self.plan(pause, Event::Try { client, request, turn });
            }
            ClientReply::Nobody => {
                let turn = c.turn;
                let pause = self.rng.range(5_000, 60_000);
                self.plan(pause, Event::Try { client, request, turn });
            }
        }
        Ok(())
    }

    fn done(&mut self, client: usize, purpose: &Purpose, applied: Option<Applied>) {
        match (purpose, applied) {
            (Purpose::Join(host), Some(Applied::Node(id))) => self.joined(*host, id),
            (Purpose::Renew, _) => self.hosts[client - of_host(0)].renewing = false,
            _ => {}
        }
    }

    fn joined(&mut self, host: usize, id: NodeId) {
        let floor = self.oracle.floor;
        let h = &mut self.hosts[host];
        h.node = Some(id);
        h.joined_at = floor;
        self.start_agent(host);
    }
}
