//! The steps of an overlay plan, each of which describes one change to the kernel's network configuration.
//!
//! The planner produces them and the `kernel` crate executes them. They print in the style of `ip` commands.
//! A *sandbox* is a network's own namespace. An *alias* marks a device as netd's.

use std::{fmt, net::IpAddr, path::PathBuf};

use ipnet::IpNet;
use model::Mac;

use crate::{
    objects::{Filter, FilterPosition, Ns, Route, RouteKey, RouteKind, Rule, Stray, Tunnel},
    tc_filter::Classifier,
};

/// Changes to a device. Fields that are `None` or `false` stay unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LinkUpdate {
    pub mac: Option<Mac>,
    /// In bytes.
    pub mtu: Option<u32>,
    pub alias: Option<String>,
    /// Keeps the kernel from making IPv6 addresses.
    pub no_generated_addresses: bool,
    /// Makes a network's VXLAN device accept each member's MAC from that member's address alone.
    pub check_senders: bool,
    /// Moves the device into netd's device group, or back into the default one.
    pub is_grouped: Option<bool>,
    pub up: bool,
}

/// One idempotent change of the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OverlayStep {
    /// Makes the external VXLAN device in the host's namespace.
    CreateVxlan {
        /// The namespace that creates it and keeps its socket, if that is not the host's.
        socket_in: Option<PathBuf>,
        name: String,
        /// UDP port.
        port: u16,
        mac: Mac,
        /// In bytes.
        mtu: u32,
        /// The owner mark.
        alias: String,
    },
    /// Makes a network's namespace, with its mark.
    CreateSandbox {
        path: PathBuf,
        /// Mark: the alias of its `lo`.
        alias: String,
    },
    RemoveSandbox {
        path: PathBuf,
    },
    /// Makes a network's VXLAN device in the host's namespace and moves it into the sandbox.
    CreateTunnel {
        /// The namespace that creates it and keeps its socket, if that is not the host's.
        socket_in: Option<PathBuf>,
        sandbox: PathBuf,
        name: String,
        tunnel: Tunnel,
        mac: Mac,
        /// In bytes.
        mtu: u32,
        /// The owner mark.
        alias: String,
    },
    /// Removes a netd VXLAN device from a namespace that has no path.
    DeleteStray(Stray),
    /// Creates a veth pair with its near side in `ns` and its far side in `far`.
    CreateVeth {
        /// The near side's namespace, where the step runs.
        ns: Ns,
        /// Near side.
        name: String,
        /// MAC of the near side.
        mac: Mac,
        /// In bytes, for both sides.
        mtu: u32,
        /// Mark of the near side.
        alias: String,
        /// The far side's namespace.
        far: Ns,
        /// Far side.
        peer: String,
        /// MAC of the far side.
        peer_mac: Mac,
    },
    ChangeLink {
        ns: Ns,
        name: String,
        change: LinkUpdate,
    },
    /// Removes a device and everything attached to it.
    DeleteLink {
        ns: Ns,
        name: String,
    },
    SetSysctl {
        ns: Ns,
        /// Path below `/proc/sys`.
        key: String,
        value: String,
    },
    /// Gives a device an address without a prefix route.
    AddAddress {
        ns: Ns,
        link: String,
        net: IpNet,
    },
    DeleteAddress {
        ns: Ns,
        link: String,
        net: IpNet,
    },
    /// Sets a permanent neighbour.
    SetNeighbour {
        ns: Ns,
        link: String,
        address: IpAddr,
        mac: Mac,
    },
    DeleteNeighbour {
        ns: Ns,
        link: String,
        address: IpAddr,
    },
    /// Adds or replaces a VXLAN FDB entry.
    SetFdb {
        ns: Ns,
        link: String,
        mac: Mac,
        /// Outer destination.
        to: IpAddr,
    },
    DeleteFdb {
        ns: Ns,
        link: String,
        mac: Mac,
        /// Outer destination.
        to: IpAddr,
    },
    /// Adds the `clsact` qdisc, to which tc filters attach.
    AddClsact {
        ns: Ns,
        link: String,
    },
    AddClassifier {
        ns: Ns,
        link: String,
        classifier: Classifier,
    },
    DeleteClassifier {
        ns: Ns,
        position: FilterPosition,
    },
    AddRoute {
        ns: Ns,
        key: RouteKey,
        route: Route,
        /// Replace netd's older route. If false, an existing route with this key is foreign and an error.
        replace: bool,
    },
    DeleteRoute {
        ns: Ns,
        key: RouteKey,
        route: Route,
    },
    AddRule {
        ns: Ns,
        rule: Rule,
    },
    DeleteRule {
        ns: Ns,
        rule: Rule,
    },
    /// Updates the packet filter in one transaction.
    SetFilter(Filter),
    RemoveFilter,
}

impl OverlayStep {
    /// The namespace in which the step runs.
    pub fn ns(&self) -> &Ns {
        match self {
            OverlayStep::CreateVxlan { .. }
            | OverlayStep::CreateSandbox { .. }
            | OverlayStep::RemoveSandbox { .. }
            | OverlayStep::CreateTunnel { .. }
            | OverlayStep::DeleteStray(_)
            | OverlayStep::SetFilter(_)
            | OverlayStep::RemoveFilter => &Ns::Host,
            OverlayStep::CreateVeth { ns, .. }
            | OverlayStep::SetFdb { ns, .. }
            | OverlayStep::DeleteFdb { ns, .. }
            | OverlayStep::AddClsact { ns, .. }
            | OverlayStep::AddClassifier { ns, .. }
            | OverlayStep::DeleteClassifier { ns, .. }
            | OverlayStep::ChangeLink { ns, .. }
            | OverlayStep::DeleteLink { ns, .. }
            | OverlayStep::SetSysctl { ns, .. }
            | OverlayStep::AddAddress { ns, .. }
            | OverlayStep::DeleteAddress { ns, .. }
            | OverlayStep::SetNeighbour { ns, .. }
            | OverlayStep::DeleteNeighbour { ns, .. }
            | OverlayStep::AddRoute { ns, .. }
            | OverlayStep::DeleteRoute { ns, .. }
            | OverlayStep::AddRule { ns, .. }
            | OverlayStep::DeleteRule { ns, .. } => ns,
        }
    }

    /// The device that the step needs in its namespace, if any.
    pub fn link(&self) -> Option<&str> {
        match self {
            OverlayStep::CreateVxlan { name, .. }
            | OverlayStep::CreateVeth { name, .. }
            | OverlayStep::ChangeLink { name, .. }
            | OverlayStep::DeleteLink { name, .. } => Some(name),
            OverlayStep::AddAddress { link, .. }
            | OverlayStep::DeleteAddress { link, .. }
            | OverlayStep::SetNeighbour { link, .. }
            | OverlayStep::DeleteNeighbour { link, .. }
            | OverlayStep::SetFdb { link, .. }
            | OverlayStep::DeleteFdb { link, .. }
            | OverlayStep::AddClsact { link, .. }
            | OverlayStep::AddClassifier { link, .. } => Some(link),
            OverlayStep::DeleteClassifier { position, .. } => Some(&position.link),
            OverlayStep::AddRoute { route, .. } | OverlayStep::DeleteRoute { route, .. } => Some(&route.link),
            OverlayStep::SetSysctl { key, .. } => device_of_sysctl(key),
            OverlayStep::CreateSandbox { .. }
            | OverlayStep::RemoveSandbox { .. }
            | OverlayStep::CreateTunnel { .. }
            | OverlayStep::DeleteStray(_)
            | OverlayStep::AddRule { .. }
            | OverlayStep::DeleteRule { .. }
            | OverlayStep::SetFilter(_)
            | OverlayStep::RemoveFilter => None,
        }
    }
}

/// The device that a setting belongs to: `net/ipv4/conf/<device>/forwarding`.
pub fn device_of_sysctl(key: &str) -> Option<&str> {
    let mut parts = key.split('/').skip(2);
    if parts.next()? != "conf" {
        return None;
    }
    parts.next().filter(|name| !matches!(*name, "all" | "default"))
}

impl fmt::Display for LinkUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(mac) = self.mac {
            write!(f, " mac {mac}")?;
        }
        if let Some(mtu) = self.mtu {
            write!(f, " mtu {mtu}")?;
        }
        if let Some(alias) = &self.alias {
            write!(f, " alias {alias}")?;
        }
        if self.no_generated_addresses {
            f.write_str(" addrgenmode none")?;
        }
        if let Some(is_grouped) = self.is_grouped {
            write!(f, " group {}", if is_grouped { crate::names::DEVICE_GROUP } else { 0 })?;
        }
        if self.check_senders {
            f.write_str(" learning")?;
        }
        if self.up { f.write_str(" up") } else { Ok(()) }
    }
}

/// Formats a route as `ip route` does: `10.0.0.0/8 via 169.254.1.1 dev eth0 src 10.77.0.5 table 7`.
struct RouteText<'a>(&'a RouteKey, &'a Route);

impl fmt::Display for RouteText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RouteText(key, route) = self;
        match route.kind {
            RouteKind::Unicast => {}
            RouteKind::Local => f.write_str("local ")?,
            RouteKind::Unreachable => f.write_str("unreachable ")?,
        }
        write!(f, "{}", key.to)?;
        if let Some(via) = route.via {
            write!(f, " via {via}")?;
        }
        write!(f, " dev {}", route.link)?;
        if let Some(source) = route.source {
            write!(f, " src {source}")?;
        }
        write!(f, " table {}", key.table)
    }
}

/// Formats a rule as `ip rule` does: `1100 from 10.77.0.5/32 table 7`.
struct RuleText<'a>(&'a Rule);

impl fmt::Display for RuleText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule = self.0;
        write!(f, "{} from {}", rule.priority, rule.from)?;
        if rule.own {
            f.write_str(" iif lo")?;
        }
        if let Some(length) = rule.suppress.prefix_len {
            write!(f, " suppress_prefixlength {length}")?;
        }
        if let Some(group) = rule.suppress.group {
            write!(f, " suppress_ifgroup {group}")?;
        }
        if let Some(port) = rule.udp_port {
            write!(f, " ipproto udp dport {port}")?;
        }
        if let Some(mark) = rule.mark {
            write!(f, " fwmark {:#x}/{:#x}", mark.value, mark.mask)?;
        }
        match &rule.blackhole_iif {
            Some(device) => write!(f, " iif {device} blackhole"),
            None => write!(f, " table {}", rule.table),
        }
    }
}

impl fmt::Display for OverlayStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}] ", self.ns())?;
        match self {
            OverlayStep::CreateVxlan {
                name, port, mac, mtu, ..
            } => write!(f, "create vxlan {name} external port {port} mac {mac} mtu {mtu}"),
            OverlayStep::CreateSandbox { path, .. } => write!(f, "create namespace {}", path.display()),
            OverlayStep::RemoveSandbox { path } => write!(f, "remove namespace {}", path.display()),
            OverlayStep::CreateTunnel {
                sandbox,
                name,
                tunnel: Tunnel { vni, port, local },
                mac,
                mtu,
                ..
            } => {
                write!(
                    f,
                    "create vxlan {name} id {vni} port {port} local {local} mac {mac} mtu {mtu} in {}",
                    sandbox.display()
                )
            }
            OverlayStep::DeleteStray(Stray { nsid, name, .. }) => write!(f, "delete link {name} of namespace {nsid}"),
            OverlayStep::CreateVeth {
                name,
                far,
                peer,
                peer_mac,
                mtu,
                ..
            } => {
                write!(f, "create veth {name} mtu {mtu} peer {peer} mac {peer_mac} in {far}")
            }
            OverlayStep::ChangeLink { name, change, .. } => write!(f, "change link {name}{change}"),
            OverlayStep::DeleteLink { name, .. } => write!(f, "delete link {name}"),
            OverlayStep::SetSysctl { key, value, .. } => write!(f, "set {key} = {value}"),
            OverlayStep::AddAddress { link, net, .. } => write!(f, "add address {net} dev {link}"),
            OverlayStep::DeleteAddress { link, net, .. } => write!(f, "delete address {net} dev {link}"),
            OverlayStep::SetNeighbour { link, address, mac, .. } => {
                write!(f, "set neighbour {address} dev {link} mac {mac}")
            }
            OverlayStep::DeleteNeighbour { link, address, .. } => write!(f, "delete neighbour {address} dev {link}"),
            OverlayStep::AddRoute {
                key, route, replace, ..
            } => write!(
                f,
                "{} route {}",
                if *replace { "replace" } else { "add" },
                RouteText(key, route)
            ),
            OverlayStep::DeleteRoute { key, route, .. } => write!(f, "delete route {}", RouteText(key, route)),
            OverlayStep::AddRule { rule, .. } => write!(f, "add rule {}", RuleText(rule)),
            OverlayStep::DeleteRule { rule, .. } => write!(f, "delete rule {}", RuleText(rule)),
            OverlayStep::SetFdb { link, mac, to, .. } => write!(f, "set fdb {mac} dev {link} dst {to}"),
            OverlayStep::DeleteFdb { link, mac, to, .. } => write!(f, "delete fdb {mac} dev {link} dst {to}"),
            OverlayStep::AddClsact { link, .. } => write!(f, "add clsact dev {link}"),
            OverlayStep::AddClassifier { link, classifier, .. } => write!(f, "add filter dev {link} {classifier}"),
            OverlayStep::DeleteClassifier { position, .. } => write!(
                f,
                "delete filter dev {} pref {} handle {:#x}",
                position.link, position.priority, position.handle
            ),
            OverlayStep::SetFilter(filter) => write!(
                f,
                "set table inet netd: {} pools, {} of them reach outside",
                filter.pools.len(),
                filter.outside.len()
            ),
            OverlayStep::RemoveFilter => f.write_str("remove table inet netd"),
        }
    }
}
