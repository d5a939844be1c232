//! The packet rules of the host's namespace on the IPVS data path (docs/design/datapaths.md, "Rules").
//!
//! The host translates each published port to its service's virtual address (VIP), and routes the packet into the
//! network's own namespace, where IPVS balances it. The rules also masquerade tasks' traffic to the outside, and
//! protect the VXLAN tunnel, which only *members* (the cluster's nodes) may use.

mod egress;
mod mss;
mod nat64;
mod proxy;
mod ranges;
mod subnets;
mod wireguard;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv4Net};

pub use self::{egress::EgressRules, proxy::ProxyRules, wireguard::WireguardRules};
use super::rule::{
    Action, Device, Hook, List, ListEntry, ListKey, ListValue, Match, Rules, TableName, Transport, ValueKind,
};
use crate::{Family, ipvs::Mark};

/// The input for the host's rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostRules {
    /// Data-path address and UDP port of this node's VXLAN. Its packets are not tracked: their source port differs for
    /// each inner flow, so each would be an entry.
    pub tunnel: Option<(IpAddr, u16)>,
    /// The only device that carries packets for that port.
    pub tunnel_device: Option<String>,
    /// Set if some of WireGuard's packets are not tracked.
    pub wireguard: Option<WireguardRules>,
    /// The members' tunnel addresses. Tunnel packets from other sources are dropped.
    pub members: BTreeSet<IpAddr>,
    /// Name prefix (`nvh`) of the devices in `networks`. No other device may have it.
    pub prefix: String,
    /// Networks of this node.
    pub networks: BTreeSet<HostNetwork>,
    /// The parts of their subnets that netd has given out. Other addresses there may belong to outside machines.
    pub claimed: Vec<IpNet>,
    /// The node's source address for traffic into a network from 127.0.0.0/8 and from other networks.
    /// With `None`, this family has no such traffic.
    pub v4: Option<Ipv4Addr>,
    /// The same for IPv6. A client of `[::1]` needs none, because it is refused.
    pub v6: Option<Ipv6Addr>,
    /// Addresses of this node. A masquerading port shows the one that the client connected to, else `v4` or `v6`.
    pub addresses: BTreeSet<IpAddr>,
    /// Addresses of this node whose packets leave by another table than `main`, and the mark that leads a reply there.
    pub answers: BTreeMap<IpAddr, Mark>,
    /// Published ports. No two are of one protocol, port and address.
    pub published: BTreeSet<Published>,
    pub ranges: BTreeSet<PublishedRange>,
    /// The device that leads to the translator between IPv6 and IPv4, if this node has one.
    pub nat64_device: Option<String>,
    /// The clouds' IPv6 metadata addresses, if they are closed to tasks.
    pub closed_metadata: BTreeSet<IpAddr>,
    /// A task's address, and a link-local or metadata address that it may reach.
    pub open_link_local: BTreeSet<(IpAddr, IpAddr)>,
    /// The same for the tasks' link-local DNS servers, of which only port 53 is open.
    pub link_local_resolvers: BTreeSet<(IpAddr, IpAddr)>,
    /// Set if the HTTPS proxy has an endpoint on this node.
    pub proxy: Option<ProxyRules>,
    /// The tasks that leave from an egress address of this node.
    pub egress: EgressRules,
}

/// A network on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostNetwork {
    /// The host's end of the pair that leads into the network's namespace: `nvh<vni>`.
    pub device: String,
    /// Its subnets.
    pub pools: Vec<IpNet>,
    /// Whether its tasks may reach the outside, masqueraded as the node.
    pub outside: bool,
    /// For each family, the source that a task sees when IPVS leads it back to itself.
    pub hairpin_sources: Vec<IpAddr>,
    /// The MTU of its tasks, in bytes.
    pub mtu: u32,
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
    /// The networks whose tasks need no entry in the allow list.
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
    /// The port at the VIP.
    pub target: u16,
    pub allow: Allow,
    /// Backends see the node's address in place of the client's.
    pub masquerade: bool,
}

// The names of the lookup lists. A list `*_ON` is for ports that are bound to single addresses of the node, and
// has the address in its key. Its sibling is for ports that are published on every address.

/// The VIP and port to which each published port leads.
const PORTS: &str = "ports";
const PORTS_ON: &str = "portson";
/// The ports that have an allow list.
const GUARDED: &str = "guarded";
const GUARDED_ON: &str = "guardedon";
/// The allowed sources of those ports.
const ALLOWED: &str = "allowed";
const ALLOWED_ON: &str = "allowedon";
/// VIPs and ports whose backends see the node's address.
const MASKED: &str = "masked";
/// The subnets of the networks that may reach the outside.
const OUTSIDE: &str = "outside";
/// List of accepted tunnel sources.
const MEMBERS: &str = "members";

const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

/// Closed to tasks, because clouds serve a host's credentials there (RFC 3927). A task's link-local gateway
/// answers in the network's namespace, and so is not affected.
const LINK_LOCAL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16);

/// List of the link-local addresses that single tasks may reach nevertheless.
const OPENED: &str = "opened";
/// List of the link-local DNS servers of single tasks.
const RESOLVERS: &str = "resolvers";
/// List of the closed IPv6 metadata addresses.
const METADATA: &str = "metadata";
const DNS_PORT: u16 = 53;

const SOURCE: ListKey = ListKey {
    from: true,
    to: false,
    transport: false,
    port: false,
};
const DESTINATION: ListKey = ListKey {
    from: false,
    to: true,
    transport: false,
    port: false,
};
const PORT: ListKey = ListKey {
    from: false,
    to: false,
    transport: true,
    port: true,
};
const ADDRESS_AND_PORT: ListKey = ListKey { to: true, ..PORT };

/// Builds a list that matches packets by their source and destination.
fn pair_list(pairs: &BTreeSet<(IpAddr, IpAddr)>) -> List {
    let mut list = List::new(ListKey { to: true, ..SOURCE }, ValueKind::Nothing);
    for &(task, to) in pairs {
        let entry = ListEntry::new(Family::of(to))
            .with_source(task.into())
            .with_destination(to);
        list.entries.insert(entry, ListValue::Present);
    }
    list
}

impl HostRules {
    /// The whole rule set.
    pub fn rules(&self) -> Rules {
        let mut rules = Rules::default();

        // Every packet of the host passes the table `raw`, so each rule there begins with its most selective match.
        if let Some(wireguard) = &self.wireguard {
            wireguard.add_to(&mut rules);
        }
        self.guard_tunnel(&mut rules);
        self.guard_link_local(&mut rules);
        self.check_outside_sources(&mut rules);

        self.guard_host_from_internal_networks(&mut rules);
        self.enforce_allow_lists(&mut rules);
        self.mark_replies(&mut rules);
        self.mark_translated_replies(&mut rules);

        self.guard_loopback(&mut rules);
        self.guard_tunnel_port(&mut rules);
        self.translate_published_ports(&mut rules);
        self.publish_ranges(&mut rules);
        if let Some(proxy) = &self.proxy {
            proxy.translate_destinations(&mut rules);
            proxy.keep_source(&mut rules);
        }
        self.translate_sources(&mut rules);
        self.egress.add_to(&mut rules, self.network_devices());

        self.filter_forwarding(&mut rules);
        rules
    }

    /// The veths that lead into the networks' namespaces.
    fn network_devices(&self) -> Device {
        Device::prefix(&self.prefix)
    }

    /// The node's source addresses for traffic into a network, at most one of each family.
    fn default_sources(&self) -> impl Iterator<Item = IpAddr> {
        [self.v4.map(IpAddr::from), self.v6.map(IpAddr::from)]
            .into_iter()
            .flatten()
    }

    /// Exempts the tunnel from conntrack, and accepts its packets only from members and on the tunnel's device.
    fn guard_tunnel(&self, rules: &mut Rules) {
        use {Hook::*, Match::*, TableName::Raw};
        let Some((address, port)) = self.tunnel else { return };
        let own = IpNet::from(address);
        let family = Family::of(address);

        let members = self.members.iter().filter(|member| Family::of(**member) == family);
        rules
            .lists
            .insert(MEMBERS, source_list(members.copied().map(IpNet::from).collect()));

        // The drops match every local address, since the VXLAN socket listens on all of them.
        let tunnel = || Port(Transport::Udp, port);
        rules.add(Raw, Output, [tunnel(), From(own)], Action::NoTrack);
        if let Some(device) = self.tunnel_device.as_deref().map(Device::named) {
            rules.add(
                Raw,
                Prerouting,
                [tunnel(), To(own), In(device.clone())],
                Action::AcceptUntrackedBy(MEMBERS),
            );
            rules.add(Raw, Prerouting, [tunnel()], Action::Drop);
            rules.add(Raw, Output, [tunnel(), Out(device)], Action::Return);
            rules.add(Raw, Output, [tunnel()], Action::Drop);
        } else {
            rules.add(Raw, Prerouting, [tunnel(), To(own)], Action::AcceptUntrackedBy(MEMBERS));
            rules.add(Raw, Prerouting, [tunnel(), InFamily(family)], Action::AcceptBy(MEMBERS));
            rules.add(Raw, Prerouting, [tunnel(), InFamily(family), Local], Action::Drop);
        }
    }

    /// Keeps tasks from link-local addresses, including the host's own, except for those that were opened.
    fn guard_link_local(&self, rules: &mut Rules) {
        use {Hook::Prerouting, Match::*, TableName::Raw};
        if !self.open_link_local.is_empty() {
            rules.lists.insert(OPENED, pair_list(&self.open_link_local));
            rules.add(
                Raw,
                Prerouting,
                [In(self.network_devices()), Listed(OPENED)],
                Action::Return,
            );
        }
        if !self.link_local_resolvers.is_empty() {
            rules.lists.insert(RESOLVERS, pair_list(&self.link_local_resolvers));
            for transport in [Transport::Udp, Transport::Tcp] {
                let query = [Port(transport, DNS_PORT), In(self.network_devices()), Listed(RESOLVERS)];
                rules.add(Raw, Prerouting, query, Action::Return);
            }
        }
        rules.add(
            Raw,
            Prerouting,
            [To(LINK_LOCAL.into()), In(self.network_devices())],
            Action::Drop,
        );
        if !self.closed_metadata.is_empty() {
            rules.lists.insert(METADATA, destination_list(&self.closed_metadata));
            rules.add(
                Raw,
                Prerouting,
                [In(self.network_devices()), Listed(METADATA)],
                Action::Drop,
            );
        }
    }

    /// Drops disallowed sources before DNAT, so that no process on the host answers instead.
    fn enforce_allow_lists(&self, rules: &mut Rules) {
        let mut allowed = List::new(ListKey { from: true, ..PORT }, ValueKind::Nothing);
        let mut allowed_on = List::new(
            ListKey {
                from: true,
                ..ADDRESS_AND_PORT
            },
            ValueKind::Nothing,
        );
        let mut guarded = List::new(PORT, ValueKind::Nothing);
        let mut guarded_on = List::new(ADDRESS_AND_PORT, ValueKind::Nothing);

        for published in &self.published {
            let Allow::Only(sources) = &published.allow else {
                continue;
            };
            let sources = IpNet::aggregate(&sources.iter().copied().collect());
            for entry in published.list_entries() {
                let (allowed, guarded) = match entry.to {
                    None => (&mut allowed, &mut guarded),
                    Some(_) => (&mut allowed_on, &mut guarded_on),
                };
                for source in sources
                    .iter()
                    .filter(|source| Family::of(source.addr()) == entry.family)
                {
                    allowed.entries.insert(entry.with_source(*source), ListValue::Present);
                }
                guarded.entries.insert(entry, ListValue::Present);
            }
        }

        filter_new_flows(rules, ALLOWED, allowed, Action::Return);
        filter_new_flows(rules, ALLOWED_ON, allowed_on, Action::Return);
        filter_new_flows(rules, GUARDED, guarded, Action::Drop);
        filter_new_flows(rules, GUARDED_ON, guarded_on, Action::Drop);
    }

    /// Marks replies for policy routing. They are routed before NAT restores their source, so source-based rules would
    /// miss them.
    fn mark_replies(&self, rules: &mut Rules) {
        use {Hook::Prerouting, Match::*, TableName::Mangle};
        for (address, mark) in &self.answers {
            rules.add(
                Mangle,
                Prerouting,
                [In(self.network_devices()), ReplyFrom(*address)],
                Action::Mark(*mark),
            );
        }
    }

    /// Keeps other hosts from a port on 127.0.0.1. DNAT would come before the kernel refuses that destination.
    fn guard_loopback(&self, rules: &mut Rules) {
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        let bound = self
            .published
            .iter()
            .map(|port| &port.on)
            .chain(self.ranges.iter().map(|range| &range.on));
        if bound.flatten().any(|on| on.contains(&loopback)) {
            rules.add(
                TableName::Nat,
                Hook::Prerouting,
                [Match::To(loopback.into())],
                Action::Return,
            );
        }
    }

    /// Keeps the tasks of internal networks from the host's own servers, which the forward chain does not cover.
    fn guard_host_from_internal_networks(&self, rules: &mut Rules) {
        for internal in self.networks.iter().filter(|network| !network.outside) {
            let matches = [Match::In(Device::named(&internal.device)), Match::New, Match::Local];
            rules.add(TableName::Mangle, Hook::Prerouting, matches, Action::Drop);
        }
    }

    /// Skips DNAT for packets from a member's tunnel port. A task's reply would pass there as this node's VXLAN.
    fn guard_tunnel_port(&self, rules: &mut Rules) {
        if let Some((address, port)) = self.tunnel {
            let matches = [
                Match::InFamily(Family::of(address)),
                Match::SourcePort(Transport::Udp, port),
            ];
            rules.add(TableName::Nat, Hook::Prerouting, matches, Action::AcceptBy(MEMBERS));
        }
    }

    /// DNATs published ports to VIPs, for external and local clients.
    fn translate_published_ports(&self, rules: &mut Rules) {
        let mut on_all_addresses = List::new(PORT, ValueKind::Targets);
        let mut on_one_address = List::new(ADDRESS_AND_PORT, ValueKind::Targets);
        for published in &self.published {
            for entry in published.list_entries() {
                let Some(vip) = published.destination(entry.family) else {
                    continue;
                };
                let list = match entry.to {
                    None => &mut on_all_addresses,
                    Some(_) => &mut on_one_address,
                };
                list.entries.insert(entry, ListValue::To(vip, published.target));
            }
        }

        if !on_one_address.entries.is_empty() {
            translate_by_list(rules, PORTS_ON, on_one_address);
        }
        translate_by_list(rules, PORTS, on_all_addresses);
    }

    /// Adds the SNAT and masquerade rules.
    fn translate_sources(&self, rules: &mut Rules) {
        use {Hook::Postrouting, Match::*, TableName::Nat};
        if let Some(v4) = self.v4 {
            let from_loopback = [From(LOOPBACK.into()), Out(self.network_devices())];
            rules.add(Nat, Postrouting, from_loopback, Action::Source(v4.into()));
        }
        // From a network into a network, through a published port.
        for address in self.default_sources() {
            let between_networks = [In(self.network_devices()), Out(self.network_devices()), Translated];
            rules.add(Nat, Postrouting, between_networks, Action::Source(address));
        }
        self.masquerade_published_ports(rules);

        let with_outside_access = self.networks.iter().filter(|network| network.outside);
        rules.lists.insert(OUTSIDE, subnet_list(with_outside_access));
        let from_outside = [Out(self.network_devices()), NotIn(self.network_devices())];
        rules.add(Nat, Postrouting, from_outside, Action::Return);
        for network in &self.networks {
            for source in &network.hairpin_sources {
                rules.add(
                    Nat,
                    Postrouting,
                    [Out(Device::named(&network.device))],
                    Action::Source(*source),
                );
            }
        }
        self.map_translated_clients(rules);
        rules.add(
            Nat,
            Postrouting,
            [Listed(OUTSIDE), In(self.network_devices())],
            Action::Masquerade,
        );
    }

    /// Hides the clients of masquerading ports behind the node address that they connected to.
    fn masquerade_published_ports(&self, rules: &mut Rules) {
        use {Hook::Postrouting, Match::*, TableName::Nat};
        let mut masked = List::new(ADDRESS_AND_PORT, ValueKind::Nothing);
        for published in self.published.iter().filter(|published| published.masquerade) {
            for family in Family::ALL {
                let Some(vip) = published.destination(family) else {
                    continue;
                };
                let entry = ListEntry::new(family)
                    .with_port(published.transport, published.target)
                    .with_destination(vip);
                masked.entries.insert(entry, ListValue::Present);
            }
        }
        if masked.entries.is_empty() {
            return;
        }
        rules.lists.insert(MASKED, masked);

        // The default sources need no rule of their own, since the catch-all rules below give the same result.
        for &address in &self.addresses {
            if self.default_sources().all(|default| default != address) {
                let matches = [
                    Out(self.network_devices()),
                    Listed(MASKED),
                    OriginalDestination(address),
                ];
                rules.add(Nat, Postrouting, matches, Action::Source(address));
            }
        }
        for address in self.default_sources() {
            // In host mode the list has the task's own address. A task that its VIP leads to itself has that
            // destination too, but has passed no published port.
            let matches = [Out(self.network_devices()), Listed(MASKED), Translated];
            rules.add(Nat, Postrouting, matches, Action::Source(address));
        }
    }

    /// Accepts the forwarded packets whose flow has this `state`.
    ///
    /// In nf_tables one rule can accept them all, since other programs' tables still see the packet. In iptables an
    /// accept is final, so it must be limited to netd's devices.
    fn accept_flows(&self, rules: &mut Rules, state: &Match) {
        use {Hook::Forward, Match::*, TableName::Filter};

        rules.add(Filter, Forward, [Nftables, state.clone()], Action::Accept);
        for device in [Out(self.network_devices()), In(self.network_devices())] {
            rules.add(Filter, Forward, [Iptables, device, state.clone()], Action::Accept);
        }
    }

    /// Tasks are reachable only through their services and the overlay. Their own traffic passes even if the host
    /// otherwise forwards nothing.
    fn filter_forwarding(&self, rules: &mut Rules) {
        use {Hook::Forward, Match::*, TableName::Filter};
        // Open connections hit only the first rules, however many networks exist. A SYN-ACK is established but not yet
        // assured, so it is clamped.
        self.accept_flows(rules, &Assured);
        self.clamp_mss(rules);
        self.accept_flows(rules, &Established);

        self.keep_subnet_sources_out(rules);

        // A new flow may enter a network only from the HTTPS proxy, through a published port, or as a hairpin from
        // that network.
        if let Some(proxy) = &self.proxy {
            proxy.accept_new_flows(rules, self.network_devices());
        }
        rules.add(
            Filter,
            Forward,
            [Out(self.network_devices()), Translated],
            Action::Accept,
        );
        self.filter_translated(rules, Some(self.network_devices()));
        for network in &self.networks {
            let itself = Device::named(&network.device);
            // Only replies may go to a hairpin's source. Another packet would circle between host and sandbox.
            for source in &network.hairpin_sources {
                let hairpin = [In(itself.clone()), Out(itself.clone()), NotTo((*source).into())];
                rules.add(Filter, Forward, hairpin, Action::Accept);
            }
        }
        rules.add(Filter, Forward, [Out(self.network_devices())], Action::Drop);
        self.keep_overlay_addresses_in(rules);

        if let Some((_, port)) = self.tunnel {
            // Once masqueraded, a task's packet to this port would pass as this node's VXLAN at another member.
            rules.add(
                Filter,
                Forward,
                [In(self.network_devices()), Port(Transport::Udp, port)],
                Action::Drop,
            );
        }
        if let Some((address, port)) = self.tunnel
            && self.tunnel_device.is_some()
        {
            // A host that has lost its address would pass its peers' packets on to its gateway.
            rules.add(
                Filter,
                Forward,
                [Port(Transport::Udp, port), To(address.into())],
                Action::Drop,
            );
        }
        self.egress.drop_barred(rules, &self.network_devices());
        rules.add(Filter, Forward, [In(self.network_devices())], Action::Accept);
    }
}

impl Published {
    fn destination(&self, family: Family) -> Option<IpAddr> {
        match family {
            Family::V4 => self.v4.map(IpAddr::from),
            Family::V6 => self.v6.map(IpAddr::from),
        }
    }

    /// The list entries that match packets to this port: one for each family, or for each address that it is bound to.
    fn list_entries(&self) -> Vec<ListEntry> {
        let port_entry = |family| ListEntry::new(family).with_port(self.transport, self.port);
        let mut entries: Vec<_> = match &self.on {
            None => Family::ALL.map(port_entry).into(),
            Some(addresses) => addresses
                .iter()
                .map(|address| port_entry(Family::of(*address)).with_destination(*address))
                .collect(),
        };
        entries.retain(|entry| self.destination(entry.family).is_some());
        entries
    }
}

/// A list that matches packets from any of `sources`.
fn source_list(sources: Vec<IpNet>) -> List {
    let mut list = List::new(SOURCE, ValueKind::Nothing);
    for source in sources {
        let entry = ListEntry::new(Family::of(source.addr())).with_source(source);
        list.entries.insert(entry, ListValue::Present);
    }
    list
}

/// A list that matches packets to any of `addresses`.
fn destination_list(addresses: &BTreeSet<IpAddr>) -> List {
    let mut list = List::new(DESTINATION, ValueKind::Nothing);
    for address in addresses {
        let entry = ListEntry::new(Family::of(*address)).with_destination(*address);
        list.entries.insert(entry, ListValue::Present);
    }
    list
}

/// A list that matches packets from any subnet of `networks`.
fn subnet_list<'a>(networks: impl Iterator<Item = &'a HostNetwork>) -> List {
    let subnets = networks.flat_map(|network| &network.pools).copied().collect();
    source_list(IpNet::aggregate(&subnets))
}

/// Applies `action` to the new flows to this host that match `list`. Adds nothing for an empty list.
///
/// The list must be a match, not a tree of chains as with [`Action::DropBy`]. While iptables changes the ports, it holds a
/// copy of only those rules that drop or return.
fn filter_new_flows(rules: &mut Rules, name: &'static str, list: List, action: Action) {
    if !list.entries.is_empty() {
        let matches = [Match::Listed(name), Match::New, Match::Local];
        rules.add(TableName::Mangle, Hook::Prerouting, matches, action);
        rules.lists.insert(name, list);
    }
}

/// DNATs packets to this host's addresses, except `::1`, to the destinations in `list`.
fn translate_by_list(rules: &mut Rules, name: &'static str, list: List) {
    use {Match::*, TableName::Nat};
    let ipv6_loopback = IpNet::from(IpAddr::from(Ipv6Addr::LOCALHOST));
    for hook in [Hook::Prerouting, Hook::Output] {
        rules.add(Nat, hook, [InFamily(Family::V4), Local], Action::TranslateBy(name));
        rules.add(Nat, hook, [NotTo(ipv6_loopback), Local], Action::TranslateBy(name));
    }
    rules.lists.insert(name, list);
}
