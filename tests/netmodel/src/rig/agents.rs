//! The connections to the agents.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use anyhow::{Context, Result};
use lab::Lab;

use super::machines;
use crate::protocol::{CONTROL_SOCKET, Hello, Order, ProbeId, Report};
use crate::spec::{Place, ServiceId, TaskId};

/// Names one process of an agent. A task that is replaced gets a higher one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AgentId(u32);

pub(super) struct Agents {
    events: Receiver<Event>,
    living: BTreeMap<AgentId, Agent>,
    next_probe: ProbeId,
}

pub(super) struct Agent {
    pub(super) place: Place,
    pub(super) hello: Hello,
    stream: UnixStream,
}

enum Event {
    Joined(AgentId, Agent),
    Reported(AgentId, Place, Report),
    Left(AgentId),
}

impl Agents {
    /// Opens the socket to which the agents of all machines connect.
    pub(super) fn listen(lab: &Lab) -> Result<Agents> {
        let path = lab.folder().join("model.sock");
        let listener = UnixListener::bind(&path).with_context(|| format!("listening on {}", path.display()))?;
        for machine in lab.nodes().iter().chain([lab.client()?, lab.switch()]) {
            machine
                .run(&["ln", "-s", &path.to_string_lossy(), CONTROL_SOCKET])?
                .ok()?;
        }

        let (sender, events) = mpsc::channel();
        std::thread::spawn(move || {
            for (number, stream) in (0..).zip(listener.incoming().flatten()) {
                let sender = sender.clone();
                std::thread::spawn(move || {
                    relay(AgentId(number), &stream, &sender);
                    // The rig may have ended first.
                    let _ = sender.send(Event::Left(AgentId(number)));
                });
            }
        });
        Ok(Agents {
            events,
            living: BTreeMap::new(),
            next_probe: 0,
        })
    }

    pub(super) fn new_probe_id(&mut self) -> ProbeId {
        self.next_probe += 1;
        self.next_probe
    }

    pub(super) fn living(&self) -> impl DoubleEndedIterator<Item = (AgentId, &Agent)> {
        self.living.iter().map(|(id, agent)| (*id, agent))
    }

    pub(super) fn is_living(&self, agent: AgentId) -> bool {
        self.living.contains_key(&agent)
    }

    /// The newest living agent in a place.
    pub(super) fn at(&self, place: Place) -> Option<AgentId> {
        self.living().rfind(|(_, agent)| agent.place == place).map(|(id, _)| id)
    }

    /// An agent that has just ended misses its orders. Its probes then stay unanswered.
    pub(super) fn send(&mut self, agent: AgentId, orders: &[Order]) -> Result<()> {
        let mut lines = Vec::new();
        for order in orders {
            serde_json::to_writer(&mut lines, order)?;
            lines.push(b'\n');
        }
        if let Some(agent) = self.living.get_mut(&agent) {
            let _ = agent.stream.write_all(&lines);
        }
        Ok(())
    }

    /// Waits up to `limit` for the next report. Returns `None` early if an agent has come or gone.
    pub(super) fn receive(&mut self, limit: Duration) -> Option<(AgentId, Place, Report)> {
        let event = self.events.recv_timeout(limit).ok()?;
        self.handle(event)
    }

    /// Notes the agents that have come and gone, and drops the reports that no round awaits.
    pub(super) fn take_news(&mut self) {
        while let Ok(event) = self.events.try_recv() {
            self.handle(event);
        }
    }

    fn handle(&mut self, event: Event) -> Option<(AgentId, Place, Report)> {
        match event {
            Event::Reported(id, place, report) => return Some((id, place, report)),
            Event::Joined(id, agent) => self.living.insert(id, agent),
            Event::Left(id) => self.living.remove(&id),
        };
        None
    }
}

/// Passes an agent's reports on, until it ends.
fn relay(id: AgentId, stream: &UnixStream, events: &Sender<Event>) -> Option<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let mut reports = lines.map_while(|line| serde_json::from_str(&line).ok());
    let Report::Hello(hello) = reports.next()? else {
        return None;
    };

    let place = place_named(&hello.name)?;
    let stream = stream.try_clone().ok()?;
    events.send(Event::Joined(id, Agent { place, hello, stream })).ok()?;
    reports.try_for_each(|report| events.send(Event::Reported(id, place, report)).ok())
}

fn place_named(name: &str) -> Option<Place> {
    if let Some((place, _)) = machines::places().find(|(_, of_machine)| of_machine == name) {
        return Some(place);
    }

    let (service, slot) = name.strip_prefix('s')?.split_once('.')?;
    Some(Place::Task(TaskId {
        service: ServiceId(service.parse().ok()?),
        slot: slot.parse().ok()?,
    }))
}
