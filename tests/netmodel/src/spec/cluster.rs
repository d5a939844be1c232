//! What the user has asked for. Each field stands for a flag or setting of netctl.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use super::machines::{Addresses, ByFamily, Family, Node};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    pub encryption: bool,
    pub nat64: bool,
    /// Whether [one host](super::machines::FIREWALL_HOST) bans the neighbour in `DOCKER-USER`.
    pub has_ban: bool,
    pub floating: BTreeSet<IpAddr>,
    pub networks: BTreeMap<NetworkId, Network>,
    pub services: BTreeMap<ServiceId, Service>,
    pub rules: BTreeSet<Rule>,
}

impl Default for Cluster {
    /// The cluster that `netctl cluster init` makes on a host with `encrypt = false`.
    fn default() -> Cluster {
        Cluster {
            encryption: false,
            nat64: true,
            has_ban: false,
            floating: BTreeSet::new(),
            networks: BTreeMap::new(),
            services: BTreeMap::new(),
            rules: BTreeSet::new(),
        }
    }
}

impl Cluster {
    /// This cluster, with `service` in place of the one that has `id`.
    pub fn with_service(&self, id: ServiceId, service: Service) -> Cluster {
        let mut cluster = self.clone();
        cluster.services.insert(id, service);
        cluster
    }

    /// The rules of `netctl policy allow`, and those of the services' labels.
    pub fn all_rules(&self) -> impl Iterator<Item = &Rule> {
        let of_labels = self.services.values().flat_map(|service| &service.label_rules);
        self.rules.iter().chain(of_labels)
    }
}

/// A network's name.
pub type NetworkId = &'static str;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    pub subnets: ByFamily<IpNet>,
    pub internal: bool,
    pub policy_in: PolicyMode,
    pub policy_out: PolicyMode,
}

/// The service with the name `s` and this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceId(pub u8);

impl ServiceId {
    /// The address of a machine in the office behind a gateway. Each service has an office of its own, and one that is
    /// no gateway sends from that address as a forgery.
    pub fn office(self, family: Family) -> IpAddr {
        match family {
            Family::V4 => Ipv4Addr::new(192, 168, 9, 10 + self.0).into(),
            Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 9, 0, 0, 0, 0, 10 + u16::from(self.0)).into(),
        }
    }
}

impl fmt::Display for ServiceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}", self.0)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Service {
    /// In the order of the flags `--network`.
    pub networks: Vec<NetworkId>,
    pub replicas: u8,
    /// The nodes to which constraints confine the tasks. Empty: netd chooses.
    pub nodes: BTreeSet<Node>,
    /// The sockets of the tasks' program. Each port has one for TCP and one for UDP.
    pub listeners: Vec<Listener>,
    pub ports: Vec<PublishedPorts>,
    /// Empty: everybody.
    pub allow_from: Vec<IpNet>,
    /// `--source-ip masquerade`.
    pub masquerade: bool,
    /// `--endpoint-mode dnsrr`: the service has no VIP.
    pub dnsrr: bool,
    pub alias: Option<&'static str>,
    /// `None`: the mode of the network.
    pub policy_in: Option<PolicyMode>,
    pub policy_out: Option<PolicyMode>,
    /// The label `netd.allow.from`. The server of each rule is this service.
    pub label_rules: BTreeSet<Rule>,
    /// Whether `--allow-link-local` names the addresses of [the metadata service](super::machines::METADATA).
    pub opens_metadata: bool,
    pub egress: Egress,
    /// The program of a gateway masquerades what it forwards to the outside.
    pub gateway: bool,
}

impl Service {
    pub fn listens(&self, port: u16, family: Family) -> bool {
        let takes = |listener: &Listener| listener.port == port && (family == Family::V4 || listener.ipv6);
        self.listeners.iter().any(takes)
    }

    pub fn has_ipv6_listener(&self) -> bool {
        self.listeners.iter().any(|listener| listener.ipv6)
    }

    /// The entry of [`Service::ports`] that publishes `port`.
    pub fn publication_of(&self, protocol: Protocol, port: u16) -> Option<&PublishedPorts> {
        let has_port = |ports: &&PublishedPorts| ports.protocol == protocol && ports.published.contains(&port);
        self.ports.iter().find(has_port)
    }
}

/// A socket on `[::]`, which takes both families, or on `0.0.0.0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    pub port: u16,
    pub ipv6: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    pub const BOTH: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        })
    }
}

/// One `--publish`: a port or a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishedPorts {
    pub published: RangeInclusive<u16>,
    /// The target of the first port. The others follow it.
    pub first_target: u16,
    pub protocol: Protocol,
    pub mode: PublishMode,
    pub binding: Binding,
}

impl PublishedPorts {
    pub fn target_of(&self, port: u16) -> u16 {
        self.first_target + (port - self.published.start())
    }

    pub fn targets(&self) -> RangeInclusive<u16> {
        self.first_target..=self.target_of(*self.published.end())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublishMode {
    Ingress,
    Host,
}

/// The addresses of a node at which a port is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Binding {
    All,
    Address(IpAddr),
    /// The device `eth0`, which has all of a node's addresses except those of the loopback.
    Uplink,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Egress {
    /// Each task leaves from its own node.
    #[default]
    Node,
    Addresses(Addresses),
    Gateway(ServiceId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyMode {
    Off,
    Audit,
    Enforce,
}

/// `netctl policy allow CLIENT SERVER:PORTS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub client: Party,
    pub server: Party,
    pub ports: RulePorts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    Service(ServiceId),
    Network(NetworkId),
    Nodes,
    Outside,
    Range(IpNet),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RulePorts {
    All,
    AllOf(Protocol),
    One(Protocol, u16),
}
