//! Deletes the stale UDP flows of IPVS whose destination must stay, because it has other flows too.
//!
//! - When `53:5353/udp` is published, an older flow to port 53 of the VIP still leads to port 53 of its backend.
//!   Likewise, it still leads to port 5353 when the backend has begun to listen on 53.
//! - A VIP's *shared* service has TCP connections, and may have UDP flows: those of a sticky service, and those that
//!   began before a UDP listener was known.
//! - A task's flow to a range at its own node would still lead to its former backend when the range gets another mark.
//!
//! The table of flows is slow to read, so only these cases cause a sweep, and a thread reads it.
//!
//! An older kernel can take a minute to list 140,000 connections, and these flows then move that much later.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    time::{Duration, Instant},
};

use kernel::{
    ipvs::{
        DeletionError, delete_udp_flows,
        flows::{Connection, list_udp_flows},
    },
    netns::{self, Netns},
};
use mesh::{
    ipvs::{BY_ADDRESS, DestKey, Family, IpvsTable, Mark, Sandbox, ServiceKey, Target, is_refusing_address},
    rules::{Destination, NodeRange, SandboxRules, Transport},
};
use model::{
    Proto,
    problem::{Explain, Problem},
};

use super::REPLY_GRACE;
use crate::error::KernelError;

/// A deletion can miss a flow, so sweeps go on until one finds none. After this many, they pause.
const MAX_SWEEPS: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a sweep waits for the table at first, so that the flows of a small one move without another poll.
const FIRST_WAIT: Duration = Duration::from_millis(50);

type FlowListing = Result<Vec<Connection>, KernelError>;

/// The reasons to sweep the flows of one sandbox.
#[derive(Default)]
pub(crate) struct SingleFlowSweep {
    udp_ports: BTreeSet<Destination>,
    kept_udp_ports: BTreeSet<Destination>,
    udp_ranges: BTreeMap<NodeRange, Mark>,
    host_range_backends: BTreeMap<IpAddr, HostRangeBackend>,
    shared: BTreeMap<ServiceKey, SharedService>,
    due_at: BTreeSet<Instant>,
    sweeps_left: u32,
    /// The result of the thread that is reading the table.
    listing: Option<Receiver<FlowListing>>,
    warning: Option<Problem>,
}

/// A local backend of a range in host mode. It keeps its flows even if the range leads to another one.
struct HostRangeBackend {
    service: ServiceKey,
    /// The end of its [`REPLY_GRACE`], once it must lose them.
    leaves_at: Option<Instant>,
}

struct SharedService {
    /// The destinations that may have UDP flows.
    with_udp: BTreeSet<DestKey>,
    /// Those of them that must lose these flows, with the end of their [`REPLY_GRACE`].
    leaving: BTreeMap<DestKey, Instant>,
}

impl SingleFlowSweep {
    /// Notes the rules that were written. A new port or a changed range makes a sweep due.
    pub(crate) fn note_rules(&mut self, rules: &SandboxRules) {
        let marked = rules.marks.keys().copied();
        let ports = BTreeSet::from_iter(marked.filter(|to| to.transport == Transport::Udp && to.port.is_some()));
        let kept = rules.kept.marks.keys().copied();
        let kept_ports = BTreeSet::from_iter(kept.filter(|to| to.transport == Transport::Udp));
        if !ports.is_subset(&self.udp_ports) || !kept_ports.is_subset(&self.kept_udp_ports) {
            self.due_at.insert(Instant::now());
        }
        self.udp_ports = ports;
        self.kept_udp_ports = kept_ports;

        let mut ranges = rules.ranges.clone();
        ranges.retain(|range, _| range.transport == Transport::Udp);
        if ranges != self.udp_ranges {
            self.due_at.insert(Instant::now() + REPLY_GRACE);
            self.udp_ranges = ranges;
        }
    }

    /// Notes the backends that will be written. `sandbox` may have only some of the `installed` services.
    pub(crate) fn note_backends(&mut self, sandbox: &Sandbox, installed: &IpvsTable, now: Instant) {
        self.note_backends_of_host_ranges(sandbox, installed, now);

        for (vip, marks) in &sandbox.vips {
            let Some(mark) = marks.other else { continue };
            let key = ServiceKey::by_mark(mark, Family::of(*vip));
            let Some(service) = sandbox.table.services.get(&key) else {
                continue;
            };

            // Nothing tells which flows an earlier netd has led to its destinations.
            let old = installed.services.get(&key);
            let shared = self.shared.entry(key).or_insert_with(|| SharedService {
                with_udp: old.into_iter().flat_map(|old| old.dests.keys().copied()).collect(),
                leaving: BTreeMap::new(),
            });
            shared
                .with_udp
                .retain(|dest| old.is_some_and(|old| old.dests.contains_key(dest)));

            // The rules lead UDP to the shared service until they have changed, which is after this write of the table.
            let is_installed = |mark| {
                installed
                    .services
                    .contains_key(&ServiceKey::by_mark(mark, Family::of(*vip)))
            };
            let is_getting_udp_service = old.is_some() && marks.other_udp.is_some_and(|mark| !is_installed(mark));
            let gets_udp = marks.other_udp.is_none() || is_getting_udp_service;

            let has_successor = sandbox.udp_vips.contains(vip) && service.has_active_backend();
            let former = std::mem::take(&mut shared.leaving);
            for (dest, value) in &service.dests {
                if value.weight > 0 && gets_udp {
                    shared.with_udp.insert(*dest);
                }

                let keeps_flows = value.weight > 0 || sandbox.keeps_udp_flows.contains(dest);
                if has_successor && !keeps_flows && shared.with_udp.contains(dest) {
                    let due = former.get(dest).copied().unwrap_or(now + REPLY_GRACE);
                    shared.leaving.insert(*dest, due);
                    if due > now {
                        self.due_at.insert(due);
                    }
                }
            }
        }
    }

    fn note_backends_of_host_ranges(&mut self, sandbox: &Sandbox, installed: &IpvsTable, now: Instant) {
        self.host_range_backends
            .retain(|_, backend| installed.services.contains_key(&backend.service));

        for key in &sandbox.backend_services {
            let Some(service) = sandbox.table.services.get(key) else {
                continue;
            };
            for (dest, value) in &service.dests {
                let new = HostRangeBackend {
                    service: *key,
                    leaves_at: None,
                };
                let backend = self.host_range_backends.entry(dest.address).or_insert(new);
                if value.weight > 0 || sandbox.keeps_udp_flows.contains(dest) {
                    backend.leaves_at = None;
                } else if backend.leaves_at.is_none() {
                    backend.leaves_at = Some(now + REPLY_GRACE);
                    self.due_at.insert(now + REPLY_GRACE);
                }
            }
        }
    }

    /// Why the last sweep failed.
    pub(crate) fn warning(&self) -> Option<Problem> {
        self.warning.clone()
    }

    /// Deletes the flows that contradict `rules` and `table`. Returns whether the warning has changed.
    pub(crate) fn sweep_if_due(
        &mut self,
        sandbox: &Path,
        rules: &SandboxRules,
        table: &IpvsTable,
        now: Instant,
    ) -> bool {
        // A listing that is under way may lack the newest flows, so a further reason waits for its end.
        if self.listing.is_none() && self.due_at.first().is_some_and(|due| *due <= now) {
            self.due_at.retain(|due| *due > now);
            self.sweeps_left = MAX_SWEEPS;
        }
        if self.sweeps_left == 0 {
            return false;
        }

        let Some(listing) = self.poll_listing(sandbox) else {
            return false;
        };
        let deleted = listing.and_then(|mut flows| {
            flows.retain(|flow| {
                is_stale_at_kept_port(rules, table, flow.client, flow.destination, flow.backend)
                    .unwrap_or_else(|| self.is_stale(rules, table, flow.destination, flow.backend, now))
            });
            delete_flows(sandbox, &flows).map(|()| flows.len())
        });

        let former_warning = self.warning.take();
        match deleted {
            Ok(0) => self.sweeps_left = 0,
            Ok(deleted) => {
                tracing::debug!(deleted, ?sandbox, "deleted single UDP flows");
                self.sweeps_left -= 1;
                if self.sweeps_left == 0 {
                    self.due_at.insert(now + RETRY_INTERVAL);
                }
            }
            Err(e) => {
                self.sweeps_left = 0;
                self.due_at.insert(now + RETRY_INTERVAL);
                self.warning = Some(e.explain().context("UDP clients may stay with former tasks"));
            }
        }
        self.warning != former_warning
    }

    /// Starts to read the table, unless that is under way. Returns its UDP flows once they are complete.
    fn poll_listing(&mut self, sandbox: &Path) -> Option<FlowListing> {
        let (listing, timeout) = match self.listing.take() {
            Some(listing) => (listing, Duration::ZERO),
            None => match start_listing(sandbox) {
                Ok(listing) => (listing, FIRST_WAIT),
                Err(e) => return Some(Err(e)),
            },
        };

        match listing.recv_timeout(timeout) {
            Ok(flows) => Some(flows),
            Err(RecvTimeoutError::Timeout) => {
                self.listing = Some(listing);
                None
            }
            Err(e) => Some(Err(DeletionError::Read(std::io::Error::other(e)).into())),
        }
    }

    /// Whether the service that gets the new flows to `to` lacks `backend`, or has it only for its connections.
    fn is_stale(
        &self,
        rules: &SandboxRules,
        table: &IpvsTable,
        to: SocketAddr,
        backend: SocketAddr,
        now: Instant,
    ) -> bool {
        let Some((key, service)) = find_udp_service(rules, to).and_then(|key| table.services.get_key_value(&key))
        else {
            return false;
        };
        let exact = DestKey {
            address: backend.ip(),
            port: backend.port(),
        };
        if is_refusing_address(exact.address) || service.dests.contains_key(&exact) {
            return false;
        }

        if let Some(own) = self.host_range_backends.get(&exact.address)
            && own.service != *key
            && table.services.contains_key(&own.service)
            && find_range_mark(rules, to).is_some()
        {
            // A draining backend is better than none.
            return service.has_active_backend() && own.leaves_at.is_some_and(|due| due <= now);
        }

        let any_port = DestKey { port: 0, ..exact };
        let leaves_at = self.shared.get(key).and_then(|shared| shared.leaving.get(&any_port));
        !service.dests.contains_key(&any_port) || leaves_at.is_some_and(|due| *due <= now)
    }
}

/// Judges a flow to a port that the VIP keeps. Returns `None` for other ports, and for the clients of the published one.
fn is_stale_at_kept_port(
    rules: &SandboxRules,
    table: &IpvsTable,
    client: SocketAddr,
    to: SocketAddr,
    backend: SocketAddr,
) -> Option<bool> {
    let mark = rules.kept.marks.get(&Destination {
        address: to.ip(),
        transport: Transport::Udp,
        port: Some(to.port()),
    })?;
    let service = table.services.get(&ServiceKey::by_mark(*mark, Family::of(to.ip())))?;

    // This also covers a client behind a gateway, which its address does not reveal.
    let same_port = DestKey {
        address: backend.ip(),
        port: 0,
    };
    if is_refusing_address(backend.ip()) || (backend.port() == to.port() && service.dests.contains_key(&same_port)) {
        return Some(false);
    }

    let is_in_network = rules.kept.clients.iter().any(|subnet| subnet.contains(&client.ip()));
    is_in_network.then_some(true)
}

fn start_listing(sandbox: &Path) -> Result<Receiver<FlowListing>, KernelError> {
    let netns = Netns::open(sandbox)?;
    let (sender, receiver) = mpsc::sync_channel(1);
    std::thread::Builder::new()
        .name("ipvs-flows".into())
        // Nobody receives if the network has been removed meanwhile.
        .spawn(move || drop(sender.send(list_flows(&netns))))
        .map_err(DeletionError::Read)?;
    Ok(receiver)
}

fn list_flows(netns: &Netns) -> FlowListing {
    Ok(netns::visit(netns, list_udp_flows)?.map_err(DeletionError::Read)?)
}

fn delete_flows(sandbox: &Path, flows: &[Connection]) -> Result<(), KernelError> {
    if flows.is_empty() {
        return Ok(());
    }
    let netns = Netns::open(sandbox)?;
    Ok(netns::run_in(&netns, || delete_udp_flows(flows))??)
}

fn find_udp_service(rules: &SandboxRules, to: SocketAddr) -> Option<ServiceKey> {
    let address = to.ip();
    let published = Destination {
        address,
        transport: Transport::Udp,
        port: Some(to.port()),
    };
    let unpublished = Destination {
        port: None,
        ..published
    };

    let listed = rules.marks.get(&published).or_else(|| rules.marks.get(&unpublished));
    Some(match listed.copied().or_else(|| find_range_mark(rules, to))? {
        BY_ADDRESS => ServiceKey::by_address(Target {
            address,
            proto: Proto::Udp,
            port: to.port(),
        }),
        mark => ServiceKey::by_mark(mark, Family::of(address)),
    })
}

fn find_range_mark(rules: &SandboxRules, to: SocketAddr) -> Option<Mark> {
    let mut udp_ranges = rules
        .ranges
        .iter()
        .filter(|(range, _)| range.transport == Transport::Udp);
    udp_ranges
        .find(|(range, _)| range.address == to.ip() && (range.first..=range.last).contains(&to.port()))
        .map(|(_, mark)| *mark)
}

#[cfg(test)]
mod tests {
    use mesh::ipvs::{Dest, Forward, IpvsService, MARK_BASE, Scheduler};

    use super::*;

    fn backend(number: u8) -> DestKey {
        DestKey {
            address: [10, 0, 1, number].into(),
            port: 0,
        }
    }

    /// The backends 1 and 2 of a range in host mode, with these weights.
    fn sandbox_with(weights: [u32; 2]) -> Sandbox {
        let mut sandbox = Sandbox::default();
        for (number, weight) in (1..).zip(weights) {
            let forward = Forward::Masquerade;
            let service = IpvsService {
                scheduler: Scheduler::Rr,
                flags: Default::default(),
                timeout: 0,
                dests: [(backend(number), Dest { weight, forward })].into(),
            };
            let key = ServiceKey::by_mark(MARK_BASE + u32::from(number), Family::V4);
            sandbox.table.services.insert(key, service);
            sandbox.backend_services.insert(key);
        }
        sandbox
    }

    #[test]
    fn a_flow_to_a_range_in_host_mode_moves_when_its_backend_gives_it_up() {
        let to = SocketAddr::from(([198, 18, 0, 1], 15_000));
        let range = NodeRange {
            address: to.ip(),
            transport: Transport::Udp,
            first: 10_000,
            last: 20_000,
        };
        let rules = SandboxRules {
            ranges: [(range, MARK_BASE + 2)].into(),
            ..SandboxRules::default()
        };
        let former = SocketAddr::new(backend(1).address, to.port());

        let now = Instant::now();
        let mut sweep = SingleFlowSweep::default();
        for (weight, keeps_flows, moves) in [(1, false, false), (0, true, false), (0, false, true)] {
            let mut sandbox = sandbox_with([weight, 1]);
            sandbox.keeps_udp_flows.extend(keeps_flows.then(|| backend(1)));
            sweep.note_backends(&sandbox, &sandbox.table, now);

            assert!(!sweep.is_stale(&rules, &sandbox.table, to, former, now));
            assert_eq!(
                sweep.is_stale(&rules, &sandbox.table, to, former, now + REPLY_GRACE),
                moves
            );
            assert_eq!(sweep.due_at.contains(&(now + REPLY_GRACE)), moves);
        }

        let without_successor = sandbox_with([0, 0]).table;
        assert!(!sweep.is_stale(&rules, &without_successor, to, former, now + REPLY_GRACE));
    }

    #[test]
    fn a_slow_listing_blocks_no_poll_and_starts_no_second_one() {
        let sandbox = Path::new("/nonexistent");
        let (sender, receiver) = mpsc::sync_channel(1);
        let mut sweep = SingleFlowSweep {
            listing: Some(receiver),
            ..SingleFlowSweep::default()
        };
        assert!(sweep.poll_listing(sandbox).is_none());

        sender.send(Ok(Vec::new())).unwrap();
        assert!(matches!(sweep.poll_listing(sandbox), Some(Ok(_))));
        assert!(matches!(sweep.poll_listing(sandbox), Some(Err(_))));
    }
}
