//! A simulated agent: follows the intent, holds blocks and endpoints, gossips rows and detects failures. It wraps the
//! same cores as netd, without sockets.

mod addresses;
mod agree;
mod floating;
mod gossip;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use cluster::{
    addresses::{Returned, Want, is_lost},
    moves::Moves,
    state::Command,
};
use model::{
    Intent, Name, NodeId, Vni,
    ids::Mac,
    intent::BLOCK,
    row::{Datapath, EndpointRow, EndpointState, NodeRow, RowBody, RowKey},
};
use netd_gossip::{
    facts::Facts,
    node::{Counters, GossipEvent, SavedView},
};
use ring::signature::{Ed25519KeyPair, KeyPair};

pub(crate) use self::{floating::FloatingHost, gossip::Agent};
use super::{
    World,
    client::{Purpose, of_host},
};
use crate::{event::Packet, oracle::Check};

/// Id of the simulated cluster.
pub(crate) const CLUSTER: &str = "0123456789abcdef0123456789abcdef";
/// Interval between agent rounds, µs.
const ROUND: u64 = 100_000;

thread_local! {
    // Keys are the same in every run: making them costs more than all else that a host needs.
    static KEYS: RefCell<BTreeMap<usize, Vec<u8>>> = const { RefCell::new(BTreeMap::new()) };
}

fn key_pair(host: usize) -> Ed25519KeyPair {
    let mut seed = [7; 32];
    seed[0] = host as u8;
    Ed25519KeyPair::from_seed_unchecked(&seed).unwrap_or_else(|_| unreachable!())
}

pub(crate) fn public_key(host: usize) -> Vec<u8> {
    KEYS.with_borrow_mut(|keys| {
        let key = || key_pair(host).public_key().as_ref().to_vec();
        keys.entry(host).or_insert_with(key).clone()
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SimEndpoint {
    vni: Vni,
    offset: u32,
    generation: u64,
    chosen_at: u64,
}

impl SimEndpoint {
    pub(crate) fn place(&self) -> (Vni, u32) {
        (self.vni, self.offset)
    }

    /// The generation of its task's specification.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }
}

/// A host's persistent state, apart from the Raft log.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeDisk {
    /// Endpoints by service and slot.
    pub endpoints: BTreeMap<(Name, u32), SimEndpoint>,
    /// Addresses that were used: none is used again.
    used: BTreeSet<(Vni, u32)>,
    /// Blocks that are being given back.
    releasing: BTreeSet<(Vni, u32)>,
    pub returned: BTreeMap<Vni, Returned>,
    counters: Counters,
    gossip_view: SavedView,
    /// The host's blocks may contain addresses that it has forgotten.
    pub forgetful: bool,
}

impl World {
    /// Starts a host's agent from its disk.
    pub(crate) fn start_agent(&mut self, host: usize) {
        let boot = self.hosts[host].boot;
        let first = self.rng.below(ROUND);
        self.plan(first, crate::event::Event::Agent { host, boot });
        if let Some(me) = self.hosts[host].node.filter(|_| self.script.shape.agents) {
            self.start_gossip(host, me);
        }
    }

    /// A host has a new view.
    pub(crate) fn view_changed(&mut self, host: usize) {
        let view = Arc::clone(&self.hosts[host].view);
        self.gossip_event(host, GossipEvent::Intent(view));
    }

    /// Runs one round of an agent.
    pub(crate) fn agent_round(&mut self, host: usize) -> Check {
        let boot = self.hosts[host].boot;
        self.plan(ROUND, crate::event::Event::Agent { host, boot });
        self.hosts[host].rounds += 1;
        if self.hosts[host].rounds.is_multiple_of(3) {
            self.pull(host);
        }
        if self.hosts[host].agent.is_none() {
            return Ok(());
        }
        self.endpoints(host)?;
        self.floating_round(host)?;
        self.tick_gossip(host)?;
        self.check_accepted(host)
    }

    pub(crate) fn on_packet(&mut self, from: usize, host: usize, packet: Packet) -> Check {
        match packet {
            Packet::Pull(have) => self.on_pull(from, host, have),
            Packet::View(delta) => self.on_view(host, *delta)?,
            Packet::AskLease(request) => self.confirm_lead(host, request),
            Packet::Lease(request, revision) => self.on_lease(request, revision),
            Packet::Datagram(plain) => self.gossip_event(host, GossipEvent::Datagram(&plain)),
            Packet::Stream(ends, message) => self.on_stream(from, host, ends, *message)?,
            Packet::Pinged { boot, .. } if boot != self.hosts[host].boot => {}
            Packet::Pinged { node, outcome, .. } => self.gossip_event(host, GossipEvent::Pinged { node, outcome }),
        }
        self.tick_gossip(host)
    }

    fn node_row(&self, host: usize) -> RowBody {
        let gossip = gossip_addr(host);
        RowBody::Node(NodeRow {
            hostname: format!("host{host}"),
            datapath_addr: gossip.ip(),
            datapath_port: 4789,
            gossip,
            mac: mac(host, 0),
            datapath: Datapath::Ebpf,
            version: "sim".into(),
            other_addresses: Vec::new(),
        })
    }

    /// Makes the endpoints match the slots placed on this host.
    fn endpoints(&mut self, host: usize) -> Check {
        let view = Arc::clone(&self.hosts[host].view);
        let Some(me) = self.hosts[host].node.filter(|me| view.nodes.contains_key(me)) else {
            return Ok(());
        };
        let row = self.node_row(host);
        self.put(host, RowKey::Node, row)?;
        self.blocks(host, me, &view);
        self.renew_leases(host, me, &view);
        let mut wanted: BTreeMap<(Name, u32), (Vni, u64)> = BTreeMap::new();
        for (name, s, slot) in view.tasks_on(me) {
            if Moves::new(&view, &Facts::default()).must_stop(name, me, slot)
                || !self.may_write(host, me, &(name.clone(), slot))
            {
                continue;
            }
            let (spec, generation) = s.template(slot);
            if let Some(n) = spec.networks.first().and_then(|n| view.networks.get(n)) {
                wanted.insert((name.clone(), slot), (n.vni, generation));
            }
        }
        let have = self.hosts[host].kept.endpoints.clone();
        for ((service, slot), e) in have {
            let lost = is_lost(&view, me, e.vni, e.offset, e.chosen_at);
            if lost {
                self.check_loss(me, e)?;
            }
            if lost || wanted.get(&(service.clone(), slot)) != Some(&(e.vni, e.generation)) {
                self.hosts[host].kept.endpoints.remove(&(service.clone(), slot));
                self.put(host, endpoint_key(&service, slot), RowBody::Tombstone)?;
            }
        }
        for ((service, slot), (vni, generation)) in wanted {
            if let Some(e) = self.hosts[host].kept.endpoints.get(&(service.clone(), slot)).copied() {
                let row = endpoint_row(host, &view, &service, slot, e);
                self.put(host, endpoint_key(&service, slot), row)?;
                continue;
            }
            let Some(offset) = self.address(host, me, &view, vni, (&service, slot)) else {
                self.ask_for_address(host, me, &view, vni, Want::Task(service, slot));
                continue;
            };
            let e = SimEndpoint {
                vni,
                offset,
                generation,
                chosen_at: view.revision,
            };
            self.check_sole_user(host, e)?;
            self.hosts[host].kept.used.insert((vni, offset));
            self.hosts[host].kept.endpoints.insert((service.clone(), slot), e);
            let row = endpoint_row(host, &view, &service, slot, e);
            self.put(host, endpoint_key(&service, slot), row)?;
        }
        self.run_writers(host, me, &view)?;
        self.return_addresses(host, me, &view);
        self.remove_stale_rows(host)
    }

    /// The saved view or a peer may bring back rows of endpoints that no longer exist.
    fn remove_stale_rows(&mut self, host: usize) -> Check {
        let endpoints = self.hosts[host].kept.endpoints.keys();
        let existing: BTreeSet<RowKey> = endpoints.map(|(service, slot)| endpoint_key(service, *slot)).collect();
        for key in self.gossip(host).map(|g| g.own_keys()).unwrap_or_default() {
            if matches!(key, RowKey::Endpoint(_)) && !existing.contains(&key) {
                self.put(host, key, RowBody::Tombstone)?;
            }
        }
        Ok(())
    }

    /// Releases empty blocks, and those that may contain forgotten addresses.
    fn blocks(&mut self, host: usize, me: NodeId, view: &Intent) {
        let idle = self.clients[of_host(host)].is_idle();
        let tired = self.rng.chance(20);
        let kept = &mut self.hosts[host].kept;
        let mine: BTreeSet<(Vni, u32)> = view
            .blocks
            .iter()
            .flat_map(|(vni, b)| b.iter().filter(|b| *b.1 == me).map(|b| (*vni, *b.0)))
            .collect();
        kept.releasing.retain(|b| mine.contains(b));
        let busy = &kept.endpoints;
        kept.used
            .retain(|(v, o)| mine.contains(&(*v, o / BLOCK)) || busy.values().any(|e| (e.vni, e.offset) == (*v, *o)));
        if std::mem::take(&mut kept.forgetful) {
            kept.releasing.extend(mine.iter().copied());
        }
        let empty = |b: &(Vni, u32)| !busy.values().any(|e| (e.vni, e.offset / BLOCK) == *b);
        let spare = mine.iter().copied().find(|b| tired && empty(b));
        kept.releasing.extend(spare);
        if let Some((vni, block)) = kept.releasing.first().copied().filter(|_| idle) {
            let blocks = vec![block];
            self.order(
                of_host(host),
                Command::ReleaseBlocks { node: me, vni, blocks },
                Purpose::Other,
            );
        }
    }

    /// The time of a host's monotonic clock.
    pub(crate) fn local(&self, host: usize) -> Duration {
        Duration::from_micros(self.now + self.hosts[host].offset)
    }
}

fn gossip_addr(host: usize) -> SocketAddr {
    SocketAddr::from(([198, 18, 0, host as u8 + 1], 7946))
}

fn mac(host: usize, offset: u32) -> Mac {
    let o = offset.to_be_bytes();
    Mac([2, host as u8, o[0], o[1], o[2], o[3]])
}

fn endpoint_key(service: &Name, slot: u32) -> RowKey {
    RowKey::Endpoint(format!("{service}.{slot}").parse().unwrap_or_else(|_| unreachable!()))
}

fn endpoint_row(host: usize, view: &Intent, service: &Name, slot: u32, e: SimEndpoint) -> RowBody {
    RowBody::Endpoint(EndpointRow {
        vni: e.vni,
        v4: view.network_by_vni(e.vni).map(|n| n.1.v4(e.offset)),
        v6: None,
        mac: mac(host, e.offset),
        service: Some(service.clone()),
        slot: Some(slot),
        state: EndpointState::Ready,
        listening: vec![],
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
    })
}
