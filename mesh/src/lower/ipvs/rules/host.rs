//! The packet rules of the host's namespace (docs/design/datapaths.md, "Rules").

mod ranges;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv4Net};

use super::{
    super::{Family, Mark},
    rule::{Action, Device, Holds, Hook, List, ListEntry, ListKey, ListValue, Match, Rules, TableName, Transport},
};

/// The input for the host's rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostRules {
    /// Data-path address and UDP port of this node's VXLAN. Its packets are not tracked: their source port differs for
    /// each inner flow, so each would be an entry.
    pub tunnel: Option<(IpAddr, u16)>,
    /// The only device that carries packets for that port.
    pub tunnel_device: Option<String>,
    /// The members' tunnel addresses. Tunnel packets from other sources are dropped.
    pub members: BTreeSet<IpAddr>,
    /// Name prefix (`nvh`) of the devices in `networks`. No other device may have it.
    pub prefix: String,
    /// Networks of this node.
    pub networks: BTreeSet<HostNetwork>,
    /// The node's source address for traffic into a network from 127.0.0.0/8, from hairpins and from other networks.
    /// With `None`, this family has no such traffic.
    pub v4: Option<Ipv4Addr>,
    /// The same for IPv6. There is no `[::1]`: it is refused.
    pub v6: Option<Ipv6Addr>,
    /// Addresses of this node. A masquerading port shows the one that the client connected to, else `v4` or `v6`.
    pub addresses: BTreeSet<IpAddr>,
    /// Addresses of this node whose packets leave by another table than `main`, and the mark that leads a reply there.
    pub answers: BTreeMap<IpAddr, Mark>,
    /// Published ports. No two are of one protocol, port and address.
    pub published: BTreeSet<Published>,
    pub ranges: BTreeSet<PublishedRange>,
    /// A task's address, and a link-local address that it may reach.
    pub open_link_local: BTreeSet<(Ipv4Addr, Ipv4Addr)>,
}

/// A network on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostNetwork {
    /// The host's end of the pair that leads into the network's namespace: `nvh<vni>`.
    pub device: String,
    /// Its addresses.
    pub pools: Vec<IpNet>,
    /// Its tasks reach the outside, by the node's address.
    pub outside: bool,
}

/// The sources that may reach a published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Allow {
    All,
    /// Only these sources; a family without a prefix is closed. The node itself and the service's own networks are
    /// always allowed.
    Only(BTreeSet<IpNet>),
}

impl Allow {
    pub fn of(traffic: &model::spec::Traffic) -> Allow {
        if traffic.allow_from.is_empty() {
            Allow::All
        } else {
            Allow::Only(traffic.allow_from.clone())
        }
    }
}

/// A published range in one address family.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedRange {
    pub transport: Transport,
    pub first: u16,
    pub last: u16,
    /// Addresses of the node that it answers on; none: all.
    pub on: Option<BTreeSet<IpAddr>>,
    /// The service's VIP, or in host mode its local task.
    pub to: IpAddr,
    pub allow: Allow,
    /// The service's networks, whose tasks are always allowed.
    pub networks: BTreeSet<model::Vni>,
    pub masquerade: bool,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Published {
    pub transport: Transport,
    /// Port on the node, 1-65535.
    pub port: u16,
    /// Addresses of the node that it answers on; none: all.
    pub on: Option<BTreeSet<IpAddr>>,
    /// Where it leads: the service's VIP, of each family that it has.
    pub v4: Option<Ipv4Addr>,
    /// The same for IPv6.
    pub v6: Option<Ipv6Addr>,
    /// Port there.
    pub target: u16,
    pub allow: Allow,
    /// Backends see the node's address in place of the client's.
    pub masquerade: bool,
}

/// Lists of ports published on every address of the node, and on a single one.
const PORTS: &str = "ports";
const PORTS_ON: &str = "portson";
/// Lists of ports with an allow list, and of their allowed sources; each for every address and for a single one.
const GUARDED: &str = "guarded";
const GUARDED_ON: &str = "guardedon";
const ALLOWED: &str = "allowed";
const ALLOWED_ON: &str = "allowedon";
/// VIPs and ports whose backends see the node's address.
const MASKED: &str = "masked";
/// Addresses of all networks, and of those that reach the outside.
const POOLS: &str = "pools";
/// List of accepted tunnel sources.
const MEMBERS: &str = "members";
const OUTSIDE: &str = "outside";

/// RFC 3927. Clouds serve a host's credentials there. A task's gateway answers in its sandbox.
const LINK_LOCAL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16);

/// List of the exceptions, by task and address.
const OPENED: &str = "opened";

const SOURCE: ListKey = ListKey {
    from: true,
    to: false,
    transport: false,
    port: false,
};
const PORT: ListKey = ListKey {
    from: false,
    to: false,
    transport: true,
    port: true,
};

impl HostRules {
    /// The whole rule set.
    pub fn rules(&self) -> Rules {
        let mut r = Rules::default();
        self.raw(&mut r);
        self.guard(&mut r);
        self.lead_back(&mut r);
        self.guard_loopback(&mut r);
        self.guard_tunnel_port(&mut r);
        self.translate(&mut r);
        self.publish_ranges(&mut r);
        self.sources(&mut r);
        self.forward(&mut r);
        r
    }

    fn inside(&self) -> Device {
        Device::prefix(&self.prefix)
    }

    /// Exempts the tunnel from conntrack, and drops outside packets with a source in the cluster's subnets. Keeps
    /// tasks from link-local addresses, also from those of the host.
    ///
    /// Every packet of the host passes here, so each rule begins with the match that rules out most.
    fn raw(&self, r: &mut Rules) {
        use {Hook::*, Match::*, TableName::Raw};
        if let Some((address, port)) = self.tunnel {
            let own = IpNet::from(address);
            r.add(Raw, Output, [Port(Transport::Udp, port), From(own)], Action::NoTrack);
            let members = self.members.iter().filter(|m| m.is_ipv4() == address.is_ipv4());
            let members = List {
                key: SOURCE,
                holds: Holds::Nothing,
                entries: members
                    .map(|m| (entry(Family::of(*m)).from(IpNet::from(*m)).0, ListValue::There))
                    .collect(),
            };
            r.lists.insert(MEMBERS, members);
            // By the port alone, since the VXLAN socket listens on every address.
            let tunnel = || Port(Transport::Udp, port);
            if let Some(device) = self.tunnel_device.as_deref().map(Device::named) {
                r.add(
                    Raw,
                    Prerouting,
                    [tunnel(), To(own), In(device.clone())],
                    Action::AcceptUntrackedBy(MEMBERS),
                );
                r.add(Raw, Prerouting, [tunnel()], Action::Drop);
                r.add(Raw, Output, [tunnel(), Out(device)], Action::Return);
                r.add(Raw, Output, [tunnel()], Action::Drop);
            } else {
                let family = || Of(Family::of(address));
                r.add(Raw, Prerouting, [tunnel(), To(own)], Action::AcceptUntrackedBy(MEMBERS));
                r.add(Raw, Prerouting, [tunnel(), family()], Action::AcceptBy(MEMBERS));
                r.add(Raw, Prerouting, [tunnel(), family(), Local], Action::Drop);
            }
        }
        self.guard_link_local(r);
        r.add(Raw, Prerouting, [In(self.inside())], Action::Return);
        r.add(
            Raw,
            Prerouting,
            [Listed(POOLS), NotIn(Device::named("lo"))],
            Action::Drop,
        );
        let sources = |nets: Vec<IpNet>| List {
            key: SOURCE,
            holds: Holds::Nothing,
            entries: IpNet::aggregate(&nets)
                .into_iter()
                .map(|n| (entry(Family::of(n.addr())).from(n).0, ListValue::There))
                .collect(),
        };
        let pools = |n: &HostNetwork| n.pools.clone();
        let all = self.networks.iter().flat_map(pools).collect();
        let outside = self.networks.iter().filter(|n| n.outside).flat_map(pools).collect();
        r.lists.insert(POOLS, sources(all));
        r.lists.insert(OUTSIDE, sources(outside));
    }

    fn guard_link_local(&self, r: &mut Rules) {
        use {Hook::Prerouting, Match::*, TableName::Raw};
        if !self.open_link_local.is_empty() {
            let mut opened = List::new(ListKey { to: true, ..SOURCE }, Holds::Nothing);
            for &(task, to) in &self.open_link_local {
                let pair = entry(Family::V4).from(IpAddr::from(task).into()).to(to.into());
                opened.entries.insert(pair.0, ListValue::There);
            }
            r.lists.insert(OPENED, opened);
            r.add(Raw, Prerouting, [In(self.inside()), Listed(OPENED)], Action::Return);
        }
        r.add(
            Raw,
            Prerouting,
            [To(LINK_LOCAL.into()), In(self.inside())],
            Action::Drop,
        );
    }

    /// Drops disallowed sources before DNAT, so that no process on the host answers instead.
    fn guard(&self, r: &mut Rules) {
        use {Hook::Prerouting, Match::*, TableName::Mangle};
        let set = |key| List::new(key, Holds::Nothing);
        let mut lists = [
            (ALLOWED, set(ListKey { from: true, ..PORT })),
            (
                ALLOWED_ON,
                set(ListKey {
                    from: true,
                    to: true,
                    ..PORT
                }),
            ),
            (GUARDED, set(PORT)),
            (GUARDED_ON, set(ListKey { to: true, ..PORT })),
        ];
        for p in &self.published {
            let Allow::Only(nets) = &p.allow else { continue };
            let nets = IpNet::aggregate(&nets.iter().copied().collect());
            for at in p.at() {
                let (allowed, guarded) = if at.0.to.is_none() { (0, 2) } else { (1, 3) };
                for net in nets.iter().filter(|n| Family::of(n.addr()) == at.0.family) {
                    lists[allowed].1.entries.insert(at.from(*net).0, ListValue::There);
                }
                lists[guarded].1.entries.insert(at.0, ListValue::There);
            }
        }
        for (name, list) in lists {
            if list.entries.is_empty() {
                continue;
            }
            let then = if name == GUARDED || name == GUARDED_ON {
                Action::Drop
            } else {
                Action::Return
            };
            r.add(Mangle, Prerouting, [Listed(name), New, Local], then);
            r.lists.insert(name, list);
        }
    }

    /// Marks replies for policy routing. They are routed before NAT restores their source, so source-based rules would
    /// miss them.
    fn lead_back(&self, r: &mut Rules) {
        use {Hook::Prerouting, Match::*, TableName::Mangle};
        for (address, mark) in &self.answers {
            r.add(
                Mangle,
                Prerouting,
                [In(self.inside()), Answers(*address)],
                Action::Mark(*mark),
            );
        }
    }

    /// Keeps a port on 127.0.0.1 from the node's neighbours. DNAT would come before the kernel refuses that destination.
    fn guard_loopback(&self, r: &mut Rules) {
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        let bound = self
            .published
            .iter()
            .map(|port| &port.on)
            .chain(self.ranges.iter().map(|range| &range.on));
        if bound.flatten().any(|on| on.contains(&loopback)) {
            r.add(
                TableName::Nat,
                Hook::Prerouting,
                [Match::To(loopback.into())],
                Action::Return,
            );
        }
    }

    /// Keeps a member's tunnel port from published ports. A task's reply would pass there as this node's VXLAN.
    fn guard_tunnel_port(&self, r: &mut Rules) {
        if let Some((address, port)) = self.tunnel {
            let matches = [Match::Of(Family::of(address)), Match::SourcePort(Transport::Udp, port)];
            r.add(TableName::Nat, Hook::Prerouting, matches, Action::AcceptBy(MEMBERS));
        }
    }

    /// DNATs published ports to VIPs, for external and local clients.
    fn translate(&self, r: &mut Rules) {
        use {Hook::*, Match::*, TableName::Nat};
        let mut every = List::new(PORT, Holds::Targets);
        let mut one = List::new(ListKey { to: true, ..PORT }, Holds::Targets);
        for p in &self.published {
            for at in p.at() {
                let to = match at.0.family {
                    Family::V4 => p.v4.map(IpAddr::from),
                    Family::V6 => p.v6.map(IpAddr::from),
                };
                let list = if at.0.to.is_none() { &mut every } else { &mut one };
                list.entries.extend(to.map(|to| (at.0, ListValue::To(to, p.target))));
            }
        }
        let lists = [(PORTS_ON, one), (PORTS, every)];
        for hook in [Prerouting, Output] {
            for (name, list) in &lists {
                if *name == PORTS_ON && list.entries.is_empty() {
                    continue;
                }
                let local = IpNet::from(IpAddr::from(Ipv6Addr::LOCALHOST));
                r.add(Nat, hook, [Of(Family::V4), Local], Action::TranslateBy(name));
                r.add(Nat, hook, [NotTo(local), Local], Action::TranslateBy(name));
            }
        }
        r.lists.extend(
            lists
                .into_iter()
                .filter(|(name, l)| *name == PORTS || !l.entries.is_empty()),
        );
    }

    /// The SNAT and masquerade rules.
    fn sources(&self, r: &mut Rules) {
        use {Hook::Postrouting, Match::*, TableName::Nat};
        let own = [self.v4.map(IpAddr::from), self.v6.map(IpAddr::from)];
        let own = || own.into_iter().flatten();
        if let Some(v4) = self.v4 {
            let local = "127.0.0.0/8".parse().map(From).ok();
            let matches = local.into_iter().chain([Out(self.inside())]);
            r.add(Nat, Postrouting, matches, Action::Source(v4.into()));
        }
        // From a network into a network: a hairpin through a service, or another network's published port.
        for a in own() {
            r.add(
                Nat,
                Postrouting,
                [In(self.inside()), Out(self.inside())],
                Action::Source(a),
            );
        }
        let mut masked = List::new(ListKey { to: true, ..PORT }, Holds::Nothing);
        for p in self.published.iter().filter(|p| p.masquerade) {
            let vips = [p.v4.map(IpAddr::from), p.v6.map(IpAddr::from)];
            let entries = vips.into_iter().flatten().map(|vip| {
                let e = entry(Family::of(vip)).port(p.transport, p.target).to(vip).0;
                (e, ListValue::There)
            });
            masked.entries.extend(entries);
        }
        if !masked.entries.is_empty() {
            for a in self.addresses.iter().filter(|a| own().all(|own| own != **a)) {
                r.add(
                    Nat,
                    Postrouting,
                    [Out(self.inside()), Listed(MASKED), FirstTo(*a)],
                    Action::Source(*a),
                );
            }
            for a in own() {
                r.add(
                    Nat,
                    Postrouting,
                    [Out(self.inside()), Listed(MASKED)],
                    Action::Source(a),
                );
            }
            r.lists.insert(MASKED, masked);
        }
        r.add(Nat, Postrouting, [Out(self.inside())], Action::Return);
        r.add(Nat, Postrouting, [Listed(OUTSIDE)], Action::Masquerade);
    }

    /// Tasks are reachable only through their services and the overlay. Their own traffic passes even if the host
    /// otherwise forwards nothing.
    fn forward(&self, r: &mut Rules) {
        use {Hook::Forward, Match::*, TableName::Filter};
        // Established flows hit only these rules, however many networks exist.
        r.add(Filter, Forward, [Nftables, Known], Action::Accept);
        r.add(Filter, Forward, [Out(self.inside()), Known], Action::Accept);
        r.add(Filter, Forward, [In(self.inside()), Known], Action::Accept);
        r.add(Filter, Forward, [Out(self.inside()), Translated], Action::Accept);
        for n in &self.networks {
            let itself = Device::named(&n.device);
            r.add(Filter, Forward, [In(itself.clone()), Out(itself)], Action::Accept);
        }
        r.add(Filter, Forward, [Out(self.inside())], Action::Drop);
        if let Some((_, port)) = self.tunnel {
            // Masqueraded, it would pass as this node's VXLAN, at any address of another member.
            r.add(
                Filter,
                Forward,
                [In(self.inside()), Port(Transport::Udp, port)],
                Action::Drop,
            );
        }
        if let Some((address, port)) = self.tunnel.filter(|_| self.tunnel_device.is_some()) {
            // A host that has lost its address would pass its peers' packets on to its gateway.
            r.add(
                Filter,
                Forward,
                [Port(Transport::Udp, port), To(address.into())],
                Action::Drop,
            );
        }
        r.add(Filter, Forward, [In(self.inside())], Action::Accept);
    }
}

impl Published {
    /// Families and addresses that it answers on.
    fn at(&self) -> Vec<Builder> {
        let has = |f: Family| match f {
            Family::V4 => self.v4.is_some(),
            Family::V6 => self.v6.is_some(),
        };
        let families = [Family::V4, Family::V6].into_iter().filter(|f| has(*f));
        let start = |f| entry(f).port(self.transport, self.port);
        match &self.on {
            None => families.map(start).collect(),
            Some(on) => on
                .iter()
                .filter(|a| has(Family::of(**a)))
                .map(|a| start(Family::of(*a)).to(*a))
                .collect(),
        }
    }
}

/// An entry, field by field.
#[derive(Clone, Copy)]
struct Builder(ListEntry);

fn entry(family: Family) -> Builder {
    Builder(ListEntry {
        family,
        from: None,
        to: None,
        transport: None,
        port: None,
    })
}

impl Builder {
    fn from(mut self, net: IpNet) -> Self {
        self.0.from = Some(net);
        self
    }
    fn to(mut self, address: IpAddr) -> Self {
        self.0.to = Some(address);
        self
    }
    fn port(mut self, transport: Transport, port: u16) -> Self {
        self.0.transport = Some(transport);
        self.0.port = Some(port);
        self
    }
}
