//! The IPVS state of one network namespace: services, their backends, and timeouts.
//!
//! The same types describe the wanted state and the one that is read from the kernel. IPVS finds most of netd's
//! services by a packet's firewall mark, whose index the managers assign in their Raft log.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use model::Proto;

use super::scheduler::{SchedFlags, Scheduler};
pub use crate::{
    family::Family,
    mark::{MARK_BASE, Mark},
};

/// The number of service marks. Return-path marks start at 0x6f000000.
pub const MARK_COUNT: u32 = 1 << 24;

/// The mark with this index, or `None` unless it is below [`MARK_COUNT`].
pub fn mark_of(index: u32) -> Option<Mark> {
    (index < MARK_COUNT).then(|| MARK_BASE + index)
}

/// The mark of packets for a service that is found by its address. No service has it, since the log's indices start
/// at 1. IPVS then looks for the destination (`ip_vs_service_find` in ip_vs_ctl.c).
pub const BY_ADDRESS: Mark = MARK_BASE;

/// An address, protocol and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    pub address: IpAddr,
    pub proto: Proto,
    pub port: u16,
}

/// An address, a protocol and consecutive ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TargetRange {
    pub address: IpAddr,
    pub proto: Proto,
    pub first: u16,
    pub last: u16,
    pub clients: TargetClients,
}

/// The clients from outside a task's network that may reach a [`TargetRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetClients {
    /// All, through any node.
    All,
    /// Only those that enter at this node.
    ThisNode,
    /// Only these sources. The target's address is IPv4, and its range is a single port.
    Subnet(ipnet::Ipv4Net),
}

/// Identifies a service by address family, and by packet mark or destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceKey {
    /// netd ignores services whose mark is outside `MARK_BASE..MARK_BASE + MARK_COUNT`.
    pub mark: Mark,
    /// IPVS keeps a separate service per family, even for the same mark.
    pub family: Family,
    /// With a destination, the mark is [`BY_ADDRESS`].
    pub destination: Option<Target>,
}

impl ServiceKey {
    pub fn by_mark(mark: Mark, family: Family) -> Self {
        ServiceKey {
            mark,
            family,
            destination: None,
        }
    }

    pub fn by_address(destination: Target) -> Self {
        ServiceKey {
            mark: BY_ADDRESS,
            family: Family::of(destination.address),
            destination: Some(destination),
        }
    }
}

impl fmt::Display for ServiceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Target { address, proto, port }) = self.destination {
            return write!(f, "{}/{proto}", std::net::SocketAddr::new(address, port));
        }
        let family = match self.family {
            Family::V4 => "IPv4",
            Family::V6 => "IPv6",
        };
        write!(f, "mark {:#x} {family}", self.mark)
    }
}

/// A service's settings, without its backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Settings {
    pub scheduler: Scheduler,
    pub flags: SchedFlags,
    /// Persistence: seconds for which a client stays with its backend. 0 disables it.
    pub timeout: u32,
}

/// A virtual service with its backends, which IPVS calls destinations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpvsService {
    pub scheduler: Scheduler,
    pub flags: SchedFlags,
    /// Persistence: seconds for which a client stays with its backend. 0, the default, disables it.
    pub timeout: u32,
    /// Backends.
    pub dests: BTreeMap<DestKey, Dest>,
}

impl IpvsService {
    /// The service's settings, without its backends.
    pub fn settings(&self) -> Settings {
        Settings {
            scheduler: self.scheduler,
            flags: self.flags,
            timeout: self.timeout,
        }
    }

    /// Divides all weights by the largest power of two that they share.
    fn reduce_weights(&mut self) {
        while self.dests.values().any(|dest| dest.weight > 0) && self.dests.values().all(|dest| dest.weight % 2 == 0) {
            self.dests.values_mut().for_each(|dest| dest.weight /= 2);
        }
    }
}

/// Identifies a backend within a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DestKey {
    /// Address, of the service's family.
    pub address: IpAddr,
    /// Target port.
    pub port: u16,
}

impl fmt::Display for DestKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        std::net::SocketAddr::new(self.address, self.port).fmt(f)
    }
}

/// A backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dest {
    /// Share of new flows. At 0, only established flows continue.
    pub weight: u32,
    pub forward: Forward,
}

/// How a packet gets to its backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Forward {
    /// Its destination is rewritten; replies must pass here again.
    Masquerade,
    /// Direct routing by MAC: the backend answers the client itself.
    Direct,
    /// IPIP encapsulation.
    Tunnel,
    /// A method or limit that netd never sets. Only observed, then replaced.
    Other,
}

/// Idle timeouts in seconds, shared by a whole namespace. An observed 0 means that the kernel lacks the protocol; a
/// wanted 0 means unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IpvsTimeouts {
    /// An established TCP connection.
    pub tcp: u32,
    /// A TCP connection after the first FIN.
    pub tcp_fin: u32,
    pub udp: u32,
}

impl Default for IpvsTimeouts {
    /// The kernel's own (net/netfilter/ipvs/ip_vs_proto_tcp.c, ip_vs_proto_udp.c).
    fn default() -> Self {
        IpvsTimeouts {
            tcp: 15 * 60,
            tcp_fin: 2 * 60,
            udp: 5 * 60,
        }
    }
}

/// All that netd keeps in the IPVS of one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IpvsTable {
    pub services: BTreeMap<ServiceKey, IpvsService>,
    pub timeouts: IpvsTimeouts,
}

impl IpvsTable {
    /// Copies the services and destinations whose keys `part` has too.
    pub fn select(&self, part: &IpvsTable) -> IpvsTable {
        let mut services = BTreeMap::new();
        for (key, wanted) in &part.services {
            let Some(own) = self.services.get(key) else { continue };
            let dests = wanted
                .dests
                .keys()
                .filter_map(|dest| Some((*dest, *own.dests.get(dest)?)));
            let selected = IpvsService {
                dests: dests.collect(),
                ..*own
            };
            services.insert(*key, selected);
        }
        IpvsTable { services, ..*self }
    }

    /// Replaces `old`, a [selection](Self::select) from this table, by `new`. Other destinations of the services in
    /// `new` stay, and so do the timeouts.
    ///
    /// A service that only `old` has goes with all its destinations, as it does in the kernel.
    pub fn replace(&mut self, old: &IpvsTable, new: IpvsTable) {
        for key in old.services.keys().filter(|key| !new.services.contains_key(key)) {
            self.services.remove(key);
        }

        for (key, mut service) in new.services {
            let mut dests = self.services.remove(&key).map(|own| own.dests).unwrap_or_default();
            for dest in old.services.get(&key).into_iter().flat_map(|old| old.dests.keys()) {
                dests.remove(dest);
            }
            dests.extend(service.dests);
            service.dests = dests;
            self.services.insert(key, service);
        }
    }

    /// Replaces each scheduler that is not `available` in the kernel.
    ///
    /// A hash of the client's address alone falls back to `sh`, which also keeps each client with one backend. All
    /// other services fall back to `wrr` or `rr`, and are returned with the scheduler that they wanted.
    pub fn replace_missing_schedulers(&mut self, available: &BTreeSet<Scheduler>) -> BTreeMap<ServiceKey, Scheduler> {
        let mut replaced = BTreeMap::new();
        for (key, service) in &mut self.services {
            let hashes_address = service.scheduler == Scheduler::Mh && !service.flags.port;
            if hashes_address && !available.contains(&Scheduler::Mh) && available.contains(&Scheduler::Sh) {
                service.scheduler = Scheduler::Sh;
                // `sh` gives each backend as many of its 256 buckets in a row as its weight says.
                service.reduce_weights();
            }

            if service.scheduler != Scheduler::Rr && !available.contains(&service.scheduler) {
                let round_robin = available.get(&Scheduler::Wrr).copied().unwrap_or(Scheduler::Rr);
                replaced.insert(*key, std::mem::replace(&mut service.scheduler, round_robin));
                service.flags = SchedFlags::default();
            }
        }
        replaced
    }
}
