//! Captures packets on this node for the traces in progress.
//!
//! Each trace has a session with one tap, a filtered packet socket, in each namespace that its probe may pass. A
//! captured packet with its device is a sighting. Taps are only sockets, so nothing outlives netd.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use kernel::{
    rtnl::Rtnl,
    tap::{Match, Tap},
};
use model::{ApiError, Code, EndpointId, problem::error_lines, row::Datapath};
use netd_agent::Agent;
use netd_util::IgnorePoison;
use tokio::{
    net::TcpStream,
    sync::{Semaphore, SemaphorePermit},
};

use super::namespace::{Namespace, blocking};
use crate::{
    packet::{Kind, Packet, Probe},
    step::{ANSWER_WAIT, Place, Report, Response, Sighting, Watch},
};

const MAX_SESSIONS: usize = 8;
/// Most namespaces that one trace taps on a node.
const MAX_TAPS: usize = 128;
/// Most sightings in each direction that a node reports.
const MAX_SIGHTINGS: usize = 64;
/// Most sightings that are kept between two polls while waiting for a client.
const MAX_BUFFERED: usize = 16 * MAX_SIGHTINGS;
/// A session ends by itself after this time, in case the coordinating node has died.
const SESSION_LIFETIME: Duration = Duration::from_secs(60);
/// How often a wait for a client reads its taps.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

static SESSIONS: Mutex<BTreeMap<u64, Arc<Session>>> = Mutex::new(BTreeMap::new());
static SESSION_PERMITS: Semaphore = Semaphore::const_new(MAX_SESSIONS);

/// The tap of one namespace.
struct PlacedTap {
    place: Place,
    tap: Tap,
    /// The names of the namespace's devices, by index.
    devices: BTreeMap<u32, String>,
}

/// One trace's state on this node.
pub(super) struct Session {
    pub(super) watch: Watch,
    /// The data path's counters at the start.
    pub(super) counters: BTreeMap<String, u64>,
    /// What each endpoint had lost to the rate limit of multicast at the start.
    pub(super) rate_drops: BTreeMap<Ipv4Addr, u64>,
    /// Sightings that a wait for a client has taken from the taps.
    taken: Mutex<Vec<Sighting>>,
    connection: Mutex<Option<TcpStream>>,
    /// The first one is the host's.
    taps: Vec<PlacedTap>,
    problems: Vec<String>,
    _permit: SemaphorePermit<'static>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

/// Opens the taps of a trace. They stay open until [`close`], or for [`SESSION_LIFETIME`].
pub(super) async fn open(agent: Arc<Agent>, watch: Watch) -> Result<(), ApiError> {
    // Finished traces may still be closing their taps.
    let Ok(Ok(permit)) = tokio::time::timeout(ANSWER_WAIT, SESSION_PERMITS.acquire()).await else {
        let message = format!("{} already takes part in {MAX_SESSIONS} traces", agent.hostname);
        return Err(ApiError::new(
            Code::Unavailable,
            message,
            "repeat the command in a minute",
        ));
    };

    let id = watch.id;
    let session = blocking(move || Session::new(&agent, watch, permit)).await?;
    lock(&SESSIONS).insert(id, Arc::new(session));
    tokio::spawn(async move {
        tokio::time::sleep(SESSION_LIFETIME).await;
        close(id);
    });
    Ok(())
}

pub(super) fn find(id: u64) -> Result<Arc<Session>, ApiError> {
    let gone = || {
        ApiError::new(
            Code::Unavailable,
            "the trace has expired, or netd restarted during it",
            "repeat the command",
        )
    };
    lock(&SESSIONS).get(&id).cloned().ok_or_else(gone)
}

pub(super) fn close(id: u64) {
    if let Some(session) = lock(&SESSIONS).remove(&id) {
        tokio::task::spawn_blocking(move || drop(session));
    }
}

/// The sandboxes and tasks to tap.
fn places_to_tap(agent: &Agent, watch: &Watch) -> Vec<Place> {
    let mut places = Vec::new();
    if agent.datapath().chosen().datapath == Datapath::Ipvs {
        places.extend(watch.networks.iter().copied().map(Place::Sandbox));
    }

    let named: Vec<_> = watch
        .tasks
        .iter()
        .filter(|(node, _)| *node == agent.me)
        .map(|(_, id)| id)
        .collect();
    let table = agent.endpoints();
    let backends = table.all().iter().filter(|(id, endpoint)| {
        endpoint.service.is_some() && endpoint.service == watch.service && !named.contains(id)
    });
    let tasks = named.iter().copied().chain(backends.map(|(id, _)| id));
    places.extend(tasks.take(MAX_TAPS).cloned().map(Place::Task));

    // The host takes one tap.
    places.truncate(MAX_TAPS - 1);
    places
}

impl PlacedTap {
    fn open(agent: &Agent, place: Place, filter: &Match) -> Result<PlacedTap, ApiError> {
        let namespace = Namespace::of(agent, &place)?;
        let opened = namespace.run(|| {
            let links = Rtnl::open()
                .and_then(|mut rtnl| rtnl.links())
                .map_err(io::Error::other)?;
            let devices = links.into_iter().map(|link| (link.index, link.name)).collect();
            Ok(PlacedTap {
                place,
                tap: Tap::open(filter)?,
                devices,
            })
        });
        opened.map_err(|e| {
            let message = format!(
                "{} cannot open a packet socket: {}",
                agent.hostname,
                kernel::explain(&e)
            );
            ApiError::new(
                Code::Unsupported,
                message,
                "give netd CAP_NET_RAW and the address family AF_PACKET",
            )
        })
    }
}

impl Session {
    /// Fails if the host cannot be tapped. A failure in another namespace only becomes a problem in the report.
    fn new(agent: &Agent, watch: Watch, permit: SemaphorePermit<'static>) -> Result<Session, ApiError> {
        let filter = watch.filter.lower(watch.vxlan_port);
        let mut taps = vec![PlacedTap::open(agent, Place::Host, &filter)?];
        let mut problems = error_lines(&agent.reconciled().problems);
        for place in places_to_tap(agent, &watch) {
            match PlacedTap::open(agent, place, &filter) {
                Ok(tap) => taps.push(tap),
                Err(e) => problems.push(e.message),
            }
        }

        Ok(Session {
            watch,
            counters: agent.datapath().counters(),
            rate_drops: super::group::read_rate_drops(agent),
            taken: Mutex::default(),
            connection: Mutex::default(),
            taps,
            problems,
            _permit: permit,
        })
    }

    /// Keeps the probe's connection open until the session ends.
    pub(super) fn keep_open(&self, connection: Option<TcpStream>) {
        *lock(&self.connection) = connection;
    }

    /// Takes the packets that a tap has captured since the last call.
    fn read(&self, tap: &PlacedTap) -> Vec<Sighting> {
        let copies = tap.tap.read().into_iter();
        let sightings = copies.filter_map(|copy| {
            Some(Sighting {
                packet: Packet::parse(&copy.bytes, self.watch.vxlan_port)?,
                place: tap.place.clone(),
                device: tap.devices.get(&copy.ifindex)?.clone(),
                outgoing: copy.outgoing,
            })
        });
        sightings.collect()
    }

    /// Blocks until one of the `taps` has a `wanted` packet. Collects the packets in `captured`, up to a bound.
    fn wait_for(
        &self,
        taps: &[&PlacedTap],
        captured: &mut Vec<Sighting>,
        wait: Duration,
        wanted: impl Fn(&Sighting) -> bool,
    ) -> Option<Sighting> {
        let deadline = Instant::now() + wait;
        loop {
            if let Some(found) = captured.iter().find(|sighting| wanted(sighting)) {
                return Some(found.clone());
            }
            if Instant::now() > deadline {
                return None;
            }
            captured.truncate(MAX_BUFFERED);
            std::thread::sleep(POLL_INTERVAL);
            captured.extend(taps.iter().flat_map(|tap| self.read(tap)));
        }
    }

    /// Blocks until `client` has sent to `to`, and then until the answer has left. Returns `None` if the client does
    /// not come within `wait`.
    pub(super) fn await_client(&self, client: IpAddr, to: SocketAddr, wait: Duration) -> Option<(Probe, Response)> {
        let host = self.taps.first()?;
        self.discard_earlier_packets(&[host]);

        let mut captured = Vec::new();
        let request = self.wait_for(&[host], &mut captured, wait, |sighting| {
            opens_flow(&sighting.packet, client, to)
        })?;
        Some(self.await_answer(&[host], captured, &request))
    }

    /// Like [`Self::await_client`], in the `gateways`, each of which comes with its interface on the network.
    pub(super) fn await_in_gateways(
        &self,
        gateways: &BTreeMap<EndpointId, String>,
        client: IpAddr,
        to: SocketAddr,
        wait: Duration,
        resumes: bool,
    ) -> Option<(EndpointId, Probe, Response)> {
        let gateway_at = |place: &Place| match place {
            Place::Task(id) => gateways.get_key_value(id),
            _ => None,
        };
        let taps = Vec::from_iter(self.taps.iter().filter(|tap| gateway_at(&tap.place).is_some()));
        if !resumes {
            self.discard_earlier_packets(&taps);
        }

        let mut captured = std::mem::take(&mut *lock(&self.taken));
        let request = self.wait_for(&taps, &mut captured, wait, |sighting| {
            // What comes from the network has entered it through another gateway.
            let is_from_network = !sighting.outgoing
                && gateway_at(&sighting.place).is_some_and(|(_, interface)| *interface == sighting.device);
            !is_from_network && opens_flow(&sighting.packet, client, to)
        });
        let Some(request) = request else {
            // The report needs these packets if a gateway here is the destination.
            *lock(&self.taken) = captured;
            return None;
        };

        let (gateway, _) = gateway_at(&request.place)?;
        let (probe, response) = self.await_answer(&taps, captured, &request);
        Some((gateway.clone(), probe, response))
    }

    /// Empties the `taps`, whose packets may have passed other nodes before those had their taps.
    fn discard_earlier_packets(&self, taps: &[&PlacedTap]) {
        for tap in taps {
            self.read(tap);
        }
    }

    /// Blocks until the answer to a client's `request` has left, and keeps the `captured` packets for the report.
    fn await_answer(&self, taps: &[&PlacedTap], mut captured: Vec<Sighting>, request: &Sighting) -> (Probe, Response) {
        // An earlier packet answers an earlier request. The order is known only within one tap.
        let mut is_later = false;
        captured.retain(|sighting| {
            is_later |= sighting == request;
            is_later || sighting.place != request.place
        });

        let to = request.packet.to;
        let leaves = |sighting: &Sighting| {
            // With IPsec, no device of a gateway shows the client's side. Both packets are then seen at the network's.
            let is_on_same_side = sighting.place == request.place && sighting.outgoing != request.outgoing;
            is_on_same_side && sighting.packet.from == to && sighting.answers(request)
        };
        let response = match self.wait_for(taps, &mut captured, ANSWER_WAIT, leaves) {
            Some(reply) if reply.packet.kind == Kind::Reset => Response::Refused,
            Some(_) => Response::Answer(None),
            None => Response::Silence,
        };
        *lock(&self.taken) = captured;

        let Packet { from, tag, .. } = request.packet;
        let proto = self.watch.filter.proto;
        (Probe { proto, from, to, tag }, response)
    }

    /// A report with the packets of the probe's connection.
    pub(super) fn sightings(&self, probe: &Probe, ports: &[u16]) -> Report {
        let mut all = std::mem::take(&mut *lock(&self.taken));
        all.extend(self.taps.iter().flat_map(|tap| self.read(tap)));
        let requests = distinct(all.iter().filter(|sighting| probe.matches(&sighting.packet, ports)));
        Report {
            tapped: self.taps.iter().map(|tap| tap.place.clone()).collect(),
            replies: distinct(
                all.iter()
                    .filter(|sighting| requests.iter().any(|request| sighting.answers(request))),
            ),
            requests,
            problems: self.problems.clone(),
            ..Report::default()
        }
    }
}

fn opens_flow(packet: &Packet, client: IpAddr, to: SocketAddr) -> bool {
    let is_first = matches!(packet.kind, Kind::Syn | Kind::Datagram) && packet.outer.is_none();
    is_first && packet.from.ip() == client && packet.to == to
}

/// Leaves out retransmissions and further datagrams.
fn distinct<'a>(all: impl Iterator<Item = &'a Sighting>) -> Vec<Sighting> {
    let mut unique = Vec::new();
    for mut sighting in all.cloned() {
        if sighting.packet.kind == Kind::Datagram {
            sighting.packet.tag = 0;
        }
        if unique.len() < MAX_SIGHTINGS && !unique.contains(&sighting) {
            unique.push(sighting);
        }
    }
    unique
}
