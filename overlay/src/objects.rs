//! Wanted and observed kernel objects. They share types, so a diff is a set operation.
//!
//! Devices are identified by name, because they get an index only once they exist.
//!
//! The *near* side of a veth pair is the one closer to the host, from which netd creates the pair. netd marks its
//! devices by an alias, and its routes, neighbours and rules by the routing protocol number 110.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    path::PathBuf,
};

use ipnet::IpNet;
use model::{EndpointId, Mac, Vni, problem::Problem};

use crate::{
    handover::Handover,
    names::FALLBACK_METRIC,
    tc_filter::{Classifier, FilterHook, MaskedMark},
};

/// The kernel's `RT_TABLE_MAIN`.
pub(crate) const MAIN_TABLE: u32 = 254;
/// The kernel's `RT_TABLE_LOCAL`.
pub(crate) const LOCAL_TABLE: u32 = 255;

/// A network namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ns {
    /// The one that netd runs in.
    Host,
    /// A network's namespace, by path. With IPVS it holds the network's VXLAN device and its tasks' veths.
    Sandbox(PathBuf),
    /// A task's namespace, by path.
    Task(PathBuf),
}

impl fmt::Display for Ns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ns::Host => f.write_str("host"),
            Ns::Sandbox(path) | Ns::Task(path) => path.display().fmt(f),
        }
    }
}

/// A device as it should be. Devices that netd adds to but does not make (`lo`, uplinks) are not listed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub kind: LinkKind,
    /// The alias that marks the device as netd's.
    pub alias: String,
    pub mac: Mac,
    /// In bytes.
    pub mtu: u32,
    /// Whether it is in [`DEVICE_GROUP`](crate::names::DEVICE_GROUP).
    pub is_grouped: bool,
}

/// The type of a device, with the settings that are fixed at its creation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkKind {
    /// A VXLAN device in external mode, which takes the VNI and destination from each packet's metadata.
    Vxlan {
        /// UDP port.
        port: u16,
    },
    /// VXLAN of one network, in its sandbox. It is made in the host's namespace, so that its outer packets are the
    /// host's.
    Tunnel(Tunnel),
    /// The near side of a veth pair that leads to a task or to a sandbox.
    Veth {
        /// The namespace of its peer.
        far: Ns,
        /// The peer's name.
        peer: String,
    },
    /// Far side of a veth; made with its near side.
    Peer {
        /// Name of the near side.
        near: String,
    },
}

/// The identity of a network's VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tunnel {
    pub vni: Vni,
    /// UDP port.
    pub port: u16,
    /// Source of the outer packets.
    pub local: IpAddr,
}

/// Identifies a route within a namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    /// The number of the routing table.
    pub table: u32,
    pub to: IpNet,
}

impl RouteKey {
    /// The key of a route in the table `main`.
    pub(crate) fn main(to: IpNet) -> Self {
        RouteKey { table: MAIN_TABLE, to }
    }

    /// The key of a route in the table `local`, which the kernel consults before the host's own policy rules.
    pub(crate) fn local(to: IpNet) -> Self {
        RouteKey { table: LOCAL_TABLE, to }
    }
}

/// What a route does with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RouteKind {
    #[default]
    Unicast,
    /// Delivers locally. The device is `lo`.
    Local,
    /// Answers "unreachable". The device is `lo`.
    Unreachable,
}

/// A route without its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub kind: RouteKind,
    pub link: String,
    /// Gateway, always on the link; an IPv6 one serves both families.
    pub via: Option<IpAddr>,
    /// Preferred source.
    pub source: Option<IpAddr>,
    /// Whether it yields to other programs' routes, by having [`FALLBACK_METRIC`].
    pub fallback: bool,
}

impl Route {
    /// A route that sends packets out of a device.
    pub fn unicast(link: &str, via: Option<IpAddr>, source: Option<IpAddr>) -> Self {
        Route {
            kind: RouteKind::Unicast,
            link: link.to_owned(),
            via,
            source,
            fallback: false,
        }
    }

    /// The metric that the kernel shows for this route.
    pub(crate) fn metric(&self, key: &RouteKey) -> u32 {
        const IP6_RT_PRIO_USER: u32 = 1024;

        match key.to {
            _ if self.fallback => FALLBACK_METRIC,
            IpNet::V4(_) => 0,
            IpNet::V6(_) => IP6_RT_PRIO_USER,
        }
    }

    /// A route that ends in the namespace itself.
    pub fn on_loopback(kind: RouteKind) -> Self {
        Route {
            kind,
            link: "lo".to_owned(),
            via: None,
            source: None,
            fallback: false,
        }
    }
}

/// A route in a task's namespace that netd has not written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignRoute {
    pub key: RouteKey,
    /// `None` if the route rejects or discards its packets.
    pub link: Option<String>,
    pub via: Option<IpAddr>,
    pub metric: u32,
}

/// A policy rule: matching packets use `table`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub priority: u32,
    /// Source prefix; length 0 matches the whole family.
    pub from: IpNet,
    pub mark: Option<MaskedMark>,
    /// Only packets of the namespace itself (`iif lo`).
    pub own: bool,
    /// Only UDP to this port.
    pub udp_port: Option<u16>,
    pub suppress: Suppress,
    /// Drops the packets from this device instead. `table` is then 0.
    pub blackhole_iif: Option<String>,
    pub table: u32,
}

impl Rule {
    /// A rule that matches by the source prefix alone.
    pub(crate) fn new(priority: u32, from: IpNet, table: u32) -> Self {
        Rule {
            priority,
            from,
            mark: None,
            own: false,
            udp_port: None,
            suppress: Suppress::default(),
            blackhole_iif: None,
            table,
        }
    }
}

/// The routes that a rule ignores if its table yields them, so that the next rule decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Suppress {
    /// Routes with a prefix of this length, or a shorter one.
    pub prefix_len: Option<u8>,
    /// Routes whose device is in this group.
    pub group: Option<u32>,
}

impl Suppress {
    pub(crate) fn up_to(prefix_len: u8) -> Self {
        Suppress {
            prefix_len: Some(prefix_len),
            group: None,
        }
    }
}

/// A setting below `/proc/sys`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sysctl {
    pub value: &'static str,
    /// Write only if this is the current value; `None` always writes.
    pub only_from: Option<&'static str>,
}

impl Sysctl {
    /// Sets `value` unconditionally.
    pub const fn is(value: &'static str) -> Self {
        Sysctl { value, only_from: None }
    }
}

/// The objects that netd wants in one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WantedNamespace {
    /// Devices by name.
    pub links: BTreeMap<String, Link>,
    /// Addresses (device, address and prefix), all without a prefix route.
    pub addresses: BTreeSet<(String, IpNet)>,
    /// Permanent neighbours (device, address) -> MAC.
    pub neighbours: BTreeMap<(String, IpAddr), Mac>,
    pub routes: BTreeMap<RouteKey, Route>,
    pub rules: BTreeSet<Rule>,
    /// Entries of VXLAN devices: where frames to a MAC are sent, (device, MAC) -> outer destination.
    pub fdb: BTreeMap<(String, Mac), IpAddr>,
    /// tc filters, each with its device.
    pub classifiers: BTreeSet<(String, Classifier)>,
    /// Settings by key, e.g. `net/ipv4/conf/lo/accept_local`.
    pub sysctls: BTreeMap<String, Sysctl>,
}

/// The parameters of the packet filter (`table inet netd`). Its prefixes are aggregated, so that equal addresses give
/// equal filters.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Filter {
    /// Addresses of all networks.
    pub pools: Vec<IpNet>,
    /// Those that netd has given out. No packet from outside may have one as its source.
    pub claimed: Vec<IpNet>,
    /// Those of networks that may reach the outside.
    pub outside: Vec<IpNet>,
    /// Data-path address and UDP port of this node's VXLAN, which is exempt from conntrack. Tracking it is useless and
    /// would cost about 5 % per mesh connection.
    pub tunnel: Option<(IpAddr, u16)>,
    /// The only device that carries packets for that port.
    pub tunnel_device: Option<String>,
    /// The data-path address, and those of WireGuard's packets that are exempt from conntrack too.
    pub untracked_wireguard: Option<(IpAddr, crate::UntrackedWireguard)>,
    /// Whether new flows may enter the translator, whose own table judges them.
    pub nat64: bool,
    /// The host's own devices whose names begin like those of tasks' veths.
    pub foreign_devices: BTreeSet<String>,
}

/// The objects that netd wants on this node, in all namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WantedObjects {
    /// The host's namespace.
    pub host: WantedNamespace,
    /// Networks' namespaces.
    pub sandboxes: BTreeMap<PathBuf, Sandbox>,
    /// The directory to sweep for netd's unwanted sandboxes. `None` skips the sweep.
    pub sandbox_folder: Option<PathBuf>,
    /// By name, the VXLAN devices whose sockets are in another namespace than the host's.
    pub socket_namespaces: BTreeMap<String, PathBuf>,
    /// Tasks' namespaces.
    pub tasks: BTreeMap<PathBuf, WantedNamespace>,
    /// The records of those that belong to their tasks. A plan repairs only the others.
    pub handovers: BTreeMap<PathBuf, Handover>,
    /// The endpoints whose veth was deleted from outside their task. `None` if netd cannot tell.
    pub unplugged_by_host: Option<BTreeSet<EndpointId>>,
    /// The packet filter.
    pub filter: Option<Filter>,
    /// `table inet netd` belongs to another plan: it is neither read nor changed.
    pub filter_elsewhere: bool,
    /// Refused endpoints with the reason, such as a name collision.
    pub refused: BTreeMap<EndpointId, Problem>,
}

/// A network's namespace as it should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    /// The owner's mark: the alias of its `lo`.
    pub alias: String,
    pub space: WantedNamespace,
}

/// Where the other end of a veth lies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum PeerIn {
    /// Not queried. Among the host's devices, the index is enough.
    #[default]
    Unasked,
    Known(Ns),
    /// In none of the expected namespaces.
    Elsewhere,
}

/// A device as the kernel reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedLink {
    pub index: u32,
    pub alias: Option<String>,
    /// `veth`, `vxlan`, ...
    pub kind: Option<String>,
    /// UDP port, of a VXLAN device in external mode that does not learn.
    pub vxlan_port: Option<u16>,
    /// Set for a network's VXLAN device that has its socket in another namespace.
    pub tunnel: Option<Tunnel>,
    /// Whether this VXLAN device accepts a node's MAC from any address. netd corrects that.
    pub trusts_senders: bool,
    /// Index of a veth's peer in the peer's namespace.
    pub peer: Option<u32>,
    /// The namespace of a veth's peer.
    pub peer_in: PeerIn,
    pub mac: Option<Mac>,
    /// In bytes.
    pub mtu: u32,
    pub up: bool,
    /// The kernel makes IPv6 addresses for it.
    pub generates_addresses: bool,
    /// Whether it is in [`DEVICE_GROUP`](crate::names::DEVICE_GROUP).
    pub is_grouped: bool,
}

/// A namespace's contents. Includes addresses, neighbours, routes and rules only if they have netd's mark.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedNamespace {
    /// All devices by name.
    pub links: BTreeMap<String, ObservedLink>,
    /// Addresses without a prefix route, on devices with our alias.
    pub addresses: BTreeSet<(String, IpNet)>,
    /// Neighbours of protocol 110.
    pub neighbours: BTreeMap<(String, IpAddr), Mac>,
    /// Routes of protocol 110.
    pub routes: BTreeMap<RouteKey, Route>,
    /// Rules of protocol 110.
    pub rules: BTreeSet<Rule>,
    /// Entries of VXLAN devices with our alias: device, MAC, outer destination.
    pub fdb: BTreeSet<(String, Mac, IpAddr)>,
    /// VPN devices and those with our alias that have a clsact qdisc.
    pub clsact: BTreeSet<String>,
    /// Filters of netd's priorities at those devices; `None`: one that netd does not make.
    pub classifiers: BTreeMap<FilterPosition, Option<Classifier>>,
    /// Current values of the wanted sysctls. Keys that the kernel lacks are absent.
    pub sysctls: BTreeMap<String, String>,
    /// In a task: the kernel's number for the namespace, which no other one gets until the next boot.
    pub cookie: u64,
    /// In a task: the addresses without netd's mark, each with its device.
    pub foreign_addresses: Vec<(String, IpNet)>,
    /// In a task: the routes without netd's mark. Of very many, only the widest are listed.
    pub foreign_routes: Vec<ForeignRoute>,
}

impl ObservedNamespace {
    /// Returns one of two routes in `main` that lead both halves of `prefix` to the same device, as OpenVPN's do.
    pub(crate) fn find_covering_halves(&self, prefix: IpNet) -> Option<&ForeignRoute> {
        let keys = prefix.subnets(prefix.prefix_len() + 1).ok()?.map(RouteKey::main);
        let mut halves = keys.filter_map(|key| self.foreign_routes.iter().find(|route| route.key == key));
        let lower = halves.next()?;
        halves.next().filter(|upper| upper.link == lower.link)
    }

    /// Finds the interface that netd has created as `name`. The task may have changed either its name or its alias.
    pub(crate) fn find_interface(&self, name: &str, link: &Link) -> Option<(&String, &ObservedLink)> {
        let by_alias = self
            .links
            .iter()
            .find(|(_, device)| device.alias.as_ref() == Some(&link.alias));
        by_alias.or_else(|| {
            self.links
                .get_key_value(name)
                .filter(|(_, device)| device.peer.is_some())
        })
    }
}

/// Where a filter stands in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FilterPosition {
    pub link: String,
    pub hook: FilterHook,
    /// Priority among the device's filters.
    pub priority: u16,
    /// The kernel's number for it within its priority.
    pub handle: u32,
}

/// What was found at the path of a network's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(
    clippy::large_enum_variant,
    reason = "one value per network, and nearly all are the large variant"
)]
pub enum ObservedSandbox {
    Absent,
    /// Something that does not bear netd's mark.
    Foreign,
    Ours(ObservedNamespace),
}

/// A netd VXLAN device in a namespace that no longer has a path. It blocks a new device for its network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stray {
    /// The id by which the host's namespace knows the device's namespace.
    pub nsid: i32,
    pub index: u32,
    pub name: String,
}

/// The objects that were read from the kernel, in all namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedObjects {
    /// The host's namespace.
    pub host: ObservedNamespace,
    /// The wanted sandboxes and netd's leftover ones, by path. One that was not read is absent, and the plan keeps the
    /// objects that lead to it.
    pub sandboxes: BTreeMap<PathBuf, ObservedSandbox>,
    pub strays: BTreeSet<Stray>,
    /// Tasks' namespaces by path; `None` if gone. An unreadable one is absent, and the plan keeps the objects that lead
    /// to it.
    pub tasks: BTreeMap<PathBuf, Option<ObservedNamespace>>,
    /// `None` if the table is absent or differs from the wanted one.
    pub filter: Option<Filter>,
    /// A table of that name exists. One that is wanted counts only if no other program has flushed or disabled it.
    pub filter_present: bool,
}

impl ObservedObjects {
    /// A namespace's contents, if it could be read.
    pub fn space(&self, ns: &Ns) -> Option<&ObservedNamespace> {
        match ns {
            Ns::Host => Some(&self.host),
            Ns::Sandbox(path) => match self.sandboxes.get(path)? {
                ObservedSandbox::Ours(space) => Some(space),
                ObservedSandbox::Absent | ObservedSandbox::Foreign => None,
            },
            Ns::Task(path) => self.tasks.get(path)?.as_ref(),
        }
    }

    /// Like [`Self::space`], but mutable.
    pub fn space_mut(&mut self, ns: &Ns) -> Option<&mut ObservedNamespace> {
        match ns {
            Ns::Host => Some(&mut self.host),
            Ns::Sandbox(path) => match self.sandboxes.get_mut(path)? {
                ObservedSandbox::Ours(space) => Some(space),
                ObservedSandbox::Absent | ObservedSandbox::Foreign => None,
            },
            Ns::Task(path) => self.tasks.get_mut(path)?.as_mut(),
        }
    }

    /// Discards everything except the devices of the host and of the sandboxes.
    pub fn into_devices(self) -> ObservedObjects {
        let devices = |space: ObservedNamespace| ObservedNamespace {
            links: space.links,
            ..ObservedNamespace::default()
        };
        let sandboxes = self.sandboxes.into_iter().map(|(path, sandbox)| match sandbox {
            ObservedSandbox::Ours(space) => (path, ObservedSandbox::Ours(devices(space))),
            other => (path, other),
        });
        ObservedObjects {
            host: devices(self.host),
            sandboxes: sandboxes.collect(),
            ..ObservedObjects::default()
        }
    }

    /// Index of a device of the host's namespace.
    pub fn host_index(&self, name: &str) -> Option<u32> {
        self.host.links.get(name).map(|link| link.index)
    }
}
