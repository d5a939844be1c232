//! The host's rules on the IPVS data path.
//!
//! The host translates each published port to its service's virtual address (VIP), and routes the packet into the
//! network's own namespace, where IPVS balances it. The rules also masquerade tasks' traffic to the outside, and
//! protect the VXLAN tunnel, which only *members* (the cluster's nodes) may use.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv4Net};

use super::{
    EgressRules, ForwardingRules, ProxyRules, Published, PublishedRange, SubnetRules, TunnelRules, WireguardRules,
    subnets::POOLS,
};
use crate::{
    mark::Mark,
    rules::{Action, Device, Hook, Match, Rules, TableName},
};

const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

/// The input for the host's rules on the IPVS data path.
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
    /// The clouds' metadata addresses outside 169.254.0.0/16, which are closed to tasks.
    pub closed_metadata: BTreeSet<IpAddr>,
    /// A task's address, and a link-local or metadata address that it may reach.
    pub open_link_local: BTreeSet<(IpAddr, IpAddr)>,
    /// The same for the tasks' link-local DNS servers, of which only port 53 is open.
    pub link_local_resolvers: BTreeSet<(IpAddr, IpAddr)>,
    /// Set if the HTTPS proxy has an endpoint on this node.
    pub proxy: Option<ProxyRules>,
    /// The tasks that leave from an egress address of this node.
    pub egress: EgressRules,
    /// Only for iptables. With nf_tables, these rules have a table of their own.
    pub forwarding: ForwardingRules,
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

impl HostRules {
    /// The whole rule set.
    pub fn rules(&self) -> Rules {
        let mut rules = Rules::default();
        let tunnel = self.tunnel_rules();
        let subnets = self.subnet_rules();

        // Every packet of the host passes the table `raw`, so each rule there begins with its most selective match.
        if let Some(wireguard) = &self.wireguard {
            wireguard.add_to(&mut rules);
        }
        if let Some(tunnel) = &tunnel {
            tunnel.guard_outgoing(&mut rules);
            tunnel.admit_members(&mut rules, &self.members);
        }
        self.guard_link_local(&mut rules);
        subnets.check_outside_sources(&mut rules);

        self.egress.clear_mark(&mut rules);
        self.guard_host_from_internal_networks(&mut rules);
        self.enforce_allow_lists(&mut rules);
        self.mark_replies(&mut rules);
        self.mark_translated_replies(&mut rules);

        self.guard_loopback(&mut rules);
        if let Some(tunnel) = &tunnel {
            tunnel.skip_dnat_for_members(&mut rules);
        }
        self.translate_published_ports(&mut rules);
        self.publish_ranges(&mut rules);
        if let Some(proxy) = &self.proxy {
            proxy.translate_destinations(&mut rules);
            proxy.keep_source(&mut rules);
        }
        self.translate_sources(&mut rules);
        subnets.masquerade(&mut rules);
        self.egress.add_to(&mut rules, self.network_devices());

        self.filter_forwarding(&mut rules, &subnets);
        self.forwarding.add_to(&mut rules);
        rules
    }

    /// The veths that lead into the networks' namespaces.
    pub(super) fn network_devices(&self) -> Device {
        Device::prefix(&self.prefix)
    }

    /// The node's source addresses for traffic into a network, at most one of each family.
    pub(super) fn default_sources(&self) -> impl Iterator<Item = IpAddr> {
        [self.v4.map(IpAddr::from), self.v6.map(IpAddr::from)]
            .into_iter()
            .flatten()
    }

    fn tunnel_rules(&self) -> Option<TunnelRules> {
        self.tunnel.map(|(address, port)| TunnelRules {
            address,
            port,
            device: self.tunnel_device.clone(),
        })
    }

    fn subnet_rules(&self) -> SubnetRules {
        let with_outside_access = self.networks.iter().filter(|network| network.outside);
        SubnetRules {
            devices: self.network_devices(),
            pools: self
                .networks
                .iter()
                .flat_map(|network| &network.pools)
                .copied()
                .collect(),
            claimed: self.claimed.clone(),
            outside: with_outside_access
                .flat_map(|network| &network.pools)
                .copied()
                .collect(),
        }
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

    /// Keeps the tasks of internal networks from the host's own servers, which the forward chain does not cover.
    fn guard_host_from_internal_networks(&self, rules: &mut Rules) {
        for internal in self.networks.iter().filter(|network| !network.outside) {
            let matches = [Match::In(Device::named(&internal.device)), Match::New, Match::Local];
            rules.add(TableName::Mangle, Hook::Prerouting, matches, Action::Drop);
        }
    }

    /// Adds the SNAT rules for packets that enter a network or the translator.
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
    }

    /// Tasks are reachable only through their services and the overlay.
    fn filter_forwarding(&self, rules: &mut Rules, subnets: &SubnetRules) {
        use {Hook::Forward, Match::*, TableName::Filter};
        // Open connections hit only the first rules, however many networks exist. A SYN-ACK is established but not yet
        // assured, so it is clamped.
        rules.add(Filter, Forward, [Assured], Action::Accept);
        self.clamp_mss(rules);
        rules.add(Filter, Forward, [Established], Action::Accept);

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
        self.keep_overlay_addresses_in(rules, subnets);

        if let Some(tunnel) = self.tunnel_rules() {
            tunnel.keep_tasks_from_port(rules, self.network_devices());
            tunnel.drop_forwarded_to_node(rules);
        }
        self.egress.drop_barred(rules, &self.network_devices());
        rules.add(Filter, Forward, [In(self.network_devices())], Action::Accept);
    }

    /// Keeps outside clients with a source in a subnet from published ports. A task would take them for its neighbours.
    fn keep_subnet_sources_out(&self, rules: &mut Rules) {
        use {Hook::Forward, Match::*, TableName::Filter};
        for device in [self.network_devices()].into_iter().chain(self.translator()) {
            let matches = [Out(device), Listed(POOLS), NotIn(self.network_devices())];
            rules.add(Filter, Forward, matches, Action::Drop);
        }
    }

    /// Drops the packets of tasks that would leave the host with an address of a network.
    ///
    /// Earlier rules must have decided on all packets that enter a network.
    fn keep_overlay_addresses_in(&self, rules: &mut Rules, subnets: &SubnetRules) {
        use {Hook::Forward, Match::*, TableName::Filter};
        // The host routes only claimed addresses into the networks, and the rest of a subnet to its gateway.
        for subnet in IpNet::aggregate(&subnets.pools) {
            rules.add(Filter, Forward, [To(subnet), In(self.network_devices())], Action::Drop);
        }

        subnets.drop_invalid_packets(rules);
        // An internal network is not masqueraded, so another node would report the task's address as a collision.
        for internal in self.networks.iter().filter(|network| !network.outside) {
            rules.add(Filter, Forward, [In(Device::named(&internal.device))], Action::Drop);
        }
    }
}
