//! Sends many probes at once, and collects what clients and servers report.
//!
//! A blocked probe shows only by silence. So that each does not cost a timeout, a round ends shortly after the last
//! event that the model expects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::agents::{AgentId, Agents};
use crate::plan::probes::Case;
use crate::protocol::{Ending, Order, ProbeId, Report};
use crate::spec::machines::{GROUP_PORT, INTERNET};
use crate::spec::{Connection, Family, Model, Outcome, Place, Probe, Source};

/// Probes in flight at a time. More could overflow a listener's backlog or a queue of the kernel.
const BATCH: usize = 200;
/// A batch gives up its expected events after so long without any report. TCP repeats a lost SYN after a second.
const SILENCE: Duration = Duration::from_millis(2500);
/// The time that unexpected packets get to arrive, after the last report.
const LINGER: Duration = Duration::from_millis(60);
/// The longest time that an agent may take to confirm the end of a batch.
const AGENT_LIMIT: Duration = Duration::from_secs(60);

/// What happened to one probe.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    pub id: ProbeId,
    /// `None`: the client has no agent just now.
    pub client: Option<AgentId>,
    /// `None`: the client got neither an answer nor an error.
    pub ending: Option<Ending>,
    pub heard: Vec<Heard>,
}

#[derive(Debug, Clone, Copy)]
pub struct Heard {
    pub agent: AgentId,
    pub server: Place,
    pub port: u16,
    pub source: IpAddr,
}

pub struct Round<'a> {
    agents: &'a mut Agents,
    model: &'a Model,
}

/// An order that is ready to be sent.
struct Job<'a> {
    client: Option<AgentId>,
    id: ProbeId,
    order: Order,
    expected: &'a Outcome,
}

impl<'a> Round<'a> {
    pub(super) fn new(agents: &'a mut Agents, model: &'a Model) -> Round<'a> {
        agents.take_news();
        Round { agents, model }
    }

    /// Returns an observation for each case.
    pub fn probe(&mut self, cases: &[Case]) -> Result<Vec<Observation>> {
        self.start(cases, false)
    }

    /// Like [`Round::probe`], but the clients keep the sockets of answered connections.
    pub fn open_flows(&mut self, cases: &[Case]) -> Result<Vec<Observation>> {
        self.start(cases, true)
    }

    /// Sends another request on each flow. A flow is the case and the observation of [`Round::open_flows`].
    pub fn repeat(&mut self, flows: &[(&Case, &Observation)]) -> Result<Vec<Observation>> {
        let jobs = flows.iter().map(|(case, opened)| {
            let id = self.agents.new_probe_id();
            Job {
                client: opened.client,
                id,
                order: Order::Repeat { id, flow: opened.id },
                expected: &case.prediction.outcome,
            }
        });
        let jobs = Vec::from_iter(jobs);
        Ok(self.run_batch(&jobs)?.0)
    }

    pub fn close_flow(&mut self, opened: &Observation) -> Result<()> {
        let close = [Order::Close { flow: opened.id }];
        opened.client.map_or(Ok(()), |client| self.agents.send(client, &close))
    }

    /// Makes the task at `place` close its listeners, or open them again.
    pub fn set_listening(&mut self, place: Place, listens: bool) -> Result<()> {
        let agent = self.agents.at(place).with_context(|| format!("{place} has no agent"))?;
        self.agents.send(agent, &[Order::Listen(listens)])
    }

    pub fn is_living(&self, agent: AgentId) -> bool {
        self.agents.is_living(agent)
    }

    /// Sends the probes, and returns the number of packets of the plain tunnel that cross the switch meanwhile.
    pub fn count_plain_tunnel_packets(&mut self, cases: &[Case]) -> Result<u64> {
        let switch = self.agents.at(Place::Internet).context("the switch has no agent")?;
        self.agents.send(switch, &[Order::WatchWire, Order::Confirm])?;

        let start = Instant::now();
        while !matches!(self.agents.receive(AGENT_LIMIT), Some((_, _, Report::Confirmed))) {
            ensure!(
                start.elapsed() < AGENT_LIMIT,
                "the switch's agent does not watch the wire"
            );
        }

        let jobs = self.jobs(cases, false);
        Ok(self.run_batch(&jobs)?.1)
    }

    fn start(&mut self, cases: &[Case], keep: bool) -> Result<Vec<Observation>> {
        let mut observations = Vec::new();
        for batch in cases.chunks(BATCH) {
            let jobs = self.jobs(batch, keep);
            observations.extend(self.run_batch(&jobs)?.0);
        }
        Ok(observations)
    }

    fn jobs<'c>(&mut self, cases: &'c [Case], keep: bool) -> Vec<Job<'c>> {
        let jobs = cases.iter().map(|case| {
            let id = self.agents.new_probe_id();
            Job {
                client: self.agents.at(case.probe.client()),
                id,
                order: order_for(self.model, &case.probe, id, keep),
                expected: &case.prediction.outcome,
            }
        });
        jobs.collect()
    }

    /// Returns the observations, and the switch's count of plain tunnel packets.
    fn run_batch(&mut self, jobs: &[Job<'_>]) -> Result<(Vec<Observation>, u64)> {
        let mut orders: BTreeMap<AgentId, Vec<Order>> = BTreeMap::new();
        for job in jobs {
            if let Some(client) = job.client {
                orders.entry(client).or_default().push(job.order.clone());
            }
        }
        let mut batch = Batch::new(jobs);
        for (client, orders) in &mut orders {
            orders.push(Order::Confirm);
            self.agents.send(*client, orders)?;
            batch.starting.insert(*client);
        }

        let mut last_report = Instant::now();
        loop {
            let limit = if batch.starting.iter().any(|client| self.agents.is_living(*client)) {
                AGENT_LIMIT
            } else if batch.awaited.is_empty() {
                LINGER
            } else {
                SILENCE
            };
            let Some(left) = limit.checked_sub(last_report.elapsed()) else {
                break;
            };
            if let Some((agent, place, report)) = self.agents.receive(left) {
                batch.note(agent, place, report);
                last_report = Instant::now();
            }
        }

        self.end_batch(&mut batch)?;
        Ok((batch.observations, batch.plain_tunnel_packets))
    }

    /// Waits until every agent has reported all that it has received.
    fn end_batch(&mut self, batch: &mut Batch<'_>) -> Result<()> {
        let mut busy = BTreeSet::from_iter(self.agents.living().map(|(id, _)| id));
        for agent in &busy {
            self.agents.send(*agent, &[Order::EndRound])?;
        }

        let start = Instant::now();
        while busy.iter().any(|agent| self.agents.is_living(*agent)) {
            ensure!(start.elapsed() < AGENT_LIMIT, "the agents {busy:?} do not answer");
            if let Some((agent, place, report)) = self.agents.receive(AGENT_LIMIT) {
                if matches!(report, Report::RoundEnded { .. }) {
                    busy.remove(&agent);
                }
                batch.note(agent, place, report);
            }
        }
        Ok(())
    }
}

struct Batch<'a> {
    jobs: &'a [Job<'a>],
    observations: Vec<Observation>,
    /// The clients that have not confirmed their orders yet.
    starting: BTreeSet<AgentId>,
    /// The positions of the probes that still lack an expected event.
    awaited: BTreeSet<usize>,
    plain_tunnel_packets: u64,
}

impl<'a> Batch<'a> {
    fn new(jobs: &'a [Job<'a>]) -> Batch<'a> {
        let observations = Vec::from_iter(jobs.iter().map(|job| Observation {
            id: job.id,
            client: job.client,
            ..Observation::default()
        }));
        let is_awaited = |position: &usize| !observations[*position].is_complete(jobs[*position].expected);
        Batch {
            jobs,
            starting: BTreeSet::new(),
            awaited: (0..jobs.len()).filter(is_awaited).collect(),
            observations,
            plain_tunnel_packets: 0,
        }
    }

    fn note(&mut self, agent: AgentId, server: Place, report: Report) {
        match report {
            // A sender's own kernel loops its multicast back.
            Report::Heard {
                id, port: GROUP_PORT, ..
            } if self.is_client_of(id, agent) => {}
            Report::Heard { id, port, source } => self.update(id, |observation| {
                observation.heard.push(Heard {
                    agent,
                    server,
                    port,
                    source,
                });
            }),
            Report::Ended { id, ending } => self.update(id, |observation| observation.ending = Some(ending)),
            Report::RoundEnded { plain_tunnel_packets } => self.plain_tunnel_packets += plain_tunnel_packets,
            Report::Confirmed => drop(self.starting.remove(&agent)),
            Report::Hello(_) => {}
        }
    }

    fn is_client_of(&self, id: ProbeId, agent: AgentId) -> bool {
        self.jobs.iter().any(|job| job.id == id && job.client == Some(agent))
    }

    fn update(&mut self, id: ProbeId, change: impl FnOnce(&mut Observation)) {
        let Ok(position) = self.jobs.binary_search_by_key(&id, |job| job.id) else {
            return;
        };
        change(&mut self.observations[position]);
        if self.observations[position].is_complete(self.jobs[position].expected) {
            self.awaited.remove(&position);
        } else {
            self.awaited.insert(position);
        }
    }
}

impl Observation {
    /// Whether waiting longer could bring no event that `expected` calls for.
    fn is_complete(&self, expected: &Outcome) -> bool {
        match expected {
            Outcome::Blocked | Outcome::Open(_) => true,
            Outcome::AnsweredOrBlocked(_) => self.heard.is_empty() || self.ending.is_some(),
            // The server's report may come after the client's, but the end of the batch waits for it.
            Outcome::Answered(_) | Outcome::Resolved(_) | Outcome::NoSuchName => self.ending.is_some(),
            Outcome::Copied(copies) => self.ending.is_some() && self.heard.len() >= copies.len(),
        }
    }
}

fn order_for(model: &Model, probe: &Probe, id: ProbeId, keep: bool) -> Order {
    match probe {
        Probe::Connection(connection) => Order::Connect {
            id,
            from: bound_address(connection),
            to: connection.to,
            protocol: connection.protocol,
            keep,
        },
        Probe::Lookup(lookup) => Order::Lookup {
            id,
            name: lookup.name.to_string(),
            family: lookup.family,
        },
        Probe::Multicast(multicast) => {
            let family = Family::of(multicast.to);
            let from = model.placement.tasks[&multicast.sender].address(multicast.network, family);
            Order::Multicast {
                id,
                from: from.unwrap_or(unspecified(family)),
                to: multicast.to,
            }
        }
    }
}

fn bound_address(connection: &Connection) -> Option<SocketAddr> {
    let family = connection.family();
    match (connection.client, connection.source) {
        // The router would otherwise choose its address on the nodes' link.
        (Place::Internet, _) => INTERNET.get(family).map(|address| SocketAddr::new(address, 0)),
        (Place::Task(task), Source::Office) => Some(SocketAddr::new(task.service.office(family), 0)),
        (_, Source::Port(port)) => Some(SocketAddr::new(unspecified(family), port)),
        _ => None,
    }
}

fn unspecified(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
        Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
    }
}

impl fmt::Display for Observation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for heard in &self.heard {
            write!(
                f,
                "{} heard it at port {}, from {}; ",
                heard.server, heard.port, heard.source
            )?;
        }
        match &self.ending {
            None => f.write_str("the client got nothing"),
            Some(Ending::Answered) => f.write_str("the client got its answer"),
            Some(Ending::NoSuchName) => f.write_str("no such name"),
            Some(Ending::Sent) => f.write_str("it was sent"),
            Some(Ending::Resolved(addresses)) => write!(f, "the addresses {addresses:?}"),
            Some(Ending::Failed(error)) => write!(f, "the client got \"{error}\""),
        }
    }
}
