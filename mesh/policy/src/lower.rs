//! Compiles the rules that concern a node's endpoints to the maps of the kernel's policy program.
//!
//! An *endpoint* is a task's interface on one network, and its *guard* holds its modes. Endpoints that match the same
//! rules share a *class*. The trie `rules` maps a class, direction, peer and port to the rule that allows the flow.
//! Peers and rules are known by the hashes of [`identity`]. The reconciler writes the maps (`mesh/policy/src/lib.rs`).
//!
//! A [`Party`] is an actual client or server, with its service, network and addresses. An [`End`] is a rule's pattern
//! for its clients or its servers, such as a label or a range. One party may match many ends.

mod calls;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ebpf_abi::{
    policy::{
        self as abi, ALWAYS, AUDITED, BROADCAST, FOREIGN, Guard, HERE, IN, MAX_RULE_ENTRIES, NO_RULE, NODES, OUT,
        OUTSIDE, PUBLISHED, Range, RangeKey, RuleKey, VIP,
    },
    port_ranges::PortBlock,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{
    Intent, Name, https::PROXY, intent::Service, kept_ports::KeptPorts, port_hosts::PortHosts, proxy_port::ProxyPort,
    proxy_reach, spec::PolicyMode,
};

use crate::{
    identity,
    modes::Modes,
    party::{Party, enclosing_ranges, network_containing},
    proxy,
    published::{Audience, published_targets},
    rule::{End, Port, Ports},
    rule_set::RuleSet,
};

/// The entries that users' rules may take. The rest of the map is kept for health checks and published ports.
pub const ROOM_FOR_RULES: usize = 200_000;

/// Matches all traffic, by leaving the 8 bits of the protocol and the 16 bits of the port open.
const ALL_PORTS: PortBlock = PortBlock { word: 0, free_bits: 24 };

/// Identifies a local endpoint, as in [`Guard::endpoint`].
type EndpointKey = u64;
/// The hash that [`class_of`] computes.
type ClassId = u64;
/// The identity of a flow's other side, or a constant for a kind of peer, such as [`NODES`] or [`OUTSIDE`].
type PeerId = u64;
/// The identity of a user's rule, or one of [`NO_RULE`], [`PUBLISHED`] and [`ALWAYS`].
type RuleId = u64;

/// An endpoint of this node that has a mode, or whose calls are judged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Local {
    pub service: Option<Name>,
    pub network: Name,
    pub v4: Ipv4Addr,
    pub v6: Option<IpAddr>,
    pub modes: Modes,
    /// The ports to which a container's port mappings lead. They count as published.
    pub mapped: Vec<Port>,
    /// Set if its guard judges its [calls](crate::calls).
    pub caller: Option<Caller>,
}

/// A task on one of the [`crate::calls::judged_networks`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The strictest mode of those networks.
    pub mode: PolicyMode,
    /// The task on each of its networks.
    pub sides: Vec<Party>,
}

impl Local {
    /// Whether its guard may deny a connection.
    pub fn enforces(&self) -> bool {
        self.modes.any_enforced() || self.call_mode() == PolicyMode::Enforce
    }

    fn call_mode(&self) -> PolicyMode {
        self.caller.as_ref().map_or(PolicyMode::Off, |caller| caller.mode)
    }

    /// Its addresses, as the maps have them.
    pub fn encoded_addresses(&self) -> Vec<ebpf_abi::Addr> {
        self.party()
            .addresses
            .into_iter()
            .map(identity::encode_address)
            .collect()
    }

    pub fn party(&self) -> Party {
        Party {
            service: self.service.clone(),
            network: Some(self.network.clone()),
            addresses: [self.v4.into()].into_iter().chain(self.v6).collect(),
            is_node: false,
        }
    }
}

/// The wanted contents of the policy maps.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// By [`Guard::endpoint`]. [`Guard::tag`] is left for the writer to fill in.
    pub guards: BTreeMap<EndpointKey, Guard>,
    /// The identity and the network of each range of addresses.
    pub ranges: BTreeMap<RangeKey, Range>,
    /// The addresses at which calls are judged, each with the peer under which `rules` lists its ports.
    pub hosts: BTreeMap<RangeKey, PeerId>,
    /// The identity of the allowing rule, or one of `NO_RULE`, `PUBLISHED` and `ALWAYS`.
    pub rules: BTreeMap<RuleKey, RuleId>,
    /// `rules` had no room for all entries.
    pub is_cut: bool,
}

/// The entries of one class in one direction.
#[derive(Clone, Copy)]
struct Side {
    class: ClassId,
    direction: u8,
}

/// An entry of `rules` whose peer is a range of addresses.
struct RangeEntry {
    side: Side,
    ports: Option<Ports>,
    rule: RuleId,
}

/// [`Tables`] under construction.
struct Lowering<'a> {
    set: &'a RuleSet<'a>,
    node_addresses: &'a BTreeSet<IpAddr>,
    tables: Tables,
    /// These wait until all ranges are known, because narrower ranges inherit them.
    range_entries: BTreeMap<IpNet, Vec<RangeEntry>>,
}

/// Builds the maps for the local endpoints that have a mode. `locals` is keyed by [`Guard::endpoint`].
///
/// `node_addresses` are those from which no gateway may send. Not all of them have the identity [`NODES`].
/// A rule to `nodes` also leads to `further_addresses`, which lack that identity.
pub fn build_tables(
    intent: &Intent,
    locals: &BTreeMap<EndpointKey, Local>,
    node_addresses: &BTreeSet<IpAddr>,
    further_addresses: &BTreeSet<IpAddr>,
    kept_ports: &KeptPorts,
    port_hosts: &PortHosts,
) -> Tables {
    // A node that has lost its last guard must equal one that never had any.
    if locals.is_empty() {
        return Tables::default();
    }

    let set = &RuleSet::new(intent)
        .with_kept_ports(kept_ports.clone())
        .with_node_addresses(further_addresses.clone());
    let mut lowering = Lowering {
        set,
        node_addresses,
        tables: Tables::default(),
        range_entries: BTreeMap::new(),
    };

    let mut lowered_classes = BTreeMap::new();
    for (endpoint, local) in locals {
        let ends = set.matching_ends(&local.party());
        let class = class_of(set, local, &ends);
        // A direction whose mode is off needs its rules too: they let a reply restore a flow that was evicted.
        if lowered_classes.insert(class, local).is_none() {
            lowering.add_inbound(Side { class, direction: IN }, local, &ends);
            lowering.add_outbound(Side { class, direction: OUT }, local, &ends);
        }

        let guard = Guard {
            endpoint: *endpoint,
            identity: identity::of_endpoint(local.service.as_ref(), local.v4),
            class,
            zone: identity::of_network(&local.network),
            inward: encode_mode(local.modes.inward),
            outward: encode_mode(local.modes.outward),
            calls: encode_mode(local.call_mode()),
            ..Guard::default()
        };
        lowering.tables.guards.insert(*endpoint, guard);
    }
    lowering.add_ranges();
    // Calls come last, so that they take no room from the rules.
    lowering.add_calls(port_hosts, &lowered_classes);
    lowering.tables
}

/// Hashes everything on which an endpoint's entries depend. `ends` are the ends of rules that match it.
///
/// The hash covers `Debug` forms, so renaming [`End::Range`] or a field of [`Port`] changes keys in the kernel.
fn class_of(set: &RuleSet<'_>, local: &Local, ends: &BTreeSet<End>) -> ClassId {
    let mut text = format!(
        "{:?} {} {:?} {:?}",
        local.service,
        local.network,
        ranges_among(ends),
        local.mapped
    );
    for side in local.caller.iter().flat_map(|caller| &caller.sides) {
        let ends = set.matching_ends(side);
        text += &format!(" {:?} {:?} {:?}", side.service, side.network, ranges_among(&ends));
    }
    identity::of(text)
}

fn ranges_among(ends: &BTreeSet<End>) -> Vec<&End> {
    ends.iter().filter(|end| matches!(end, End::Range(_))).collect()
}

/// The key of a prefix. IPv4 addresses are stored as IPv4-mapped IPv6 addresses.
fn range_key(range: IpNet) -> RangeKey {
    RangeKey {
        prefix_len: u32::from(128 - range.max_prefix_len() + range.prefix_len()),
        address: identity::encode_address(range.network()).w,
    }
}

/// The identity of a service's virtual addresses. Identities are even, which reserves the lowest bit for [`VIP`].
fn vip_identity(service: &Name) -> PeerId {
    identity::of(service) | VIP
}

fn encode_mode(mode: PolicyMode) -> u8 {
    match mode {
        PolicyMode::Off => abi::OFF,
        PolicyMode::Audit => abi::AUDIT,
        // Any mode that is not known to be weaker is enforced.
        _ => abi::ENFORCE,
    }
}

impl Lowering<'_> {
    fn add_inbound(&mut self, side: Side, local: &Local, ends: &BTreeSet<End>) {
        let set = self.set;
        // A node always reaches its own tasks, for example with health checks.
        self.add_entries(side, HERE, None, ALWAYS);
        // With eBPF, a task that reaches itself through its VIP has that VIP as its source.
        if let Some(service) = &local.service {
            self.add_entries(side, vip_identity(service), None, ALWAYS);
        }

        // A published port hides its client's identity, so its target is open to peers outside the network.
        if let Some(service) = local.service.as_ref().and_then(|name| set.intent.services.get(name)) {
            for target in published_targets(service) {
                self.open_target(
                    side,
                    local,
                    target.ports,
                    set.audience(service, &local.network, target.on),
                );
            }
        }
        for ports in local.mapped.iter().filter_map(|port| port.narrowest_ports()) {
            self.add_entries(side, FOREIGN, Some(ports), PUBLISHED);
        }

        self.admit_proxy(side, local);

        for rule in ends.iter().flat_map(|end| set.rules_to(end)) {
            self.allow_peer(side, local, &rule.from, rule.ports, identity::of(rule));
        }
    }

    /// Opens the endpoint's routed ports to the network of the HTTPS proxy, if the endpoint is on another one.
    fn admit_proxy(&mut self, side: Side, local: &Local) {
        let intent = self.set.intent;
        let Some(name) = &local.service else { return };
        let Some(service) = intent.services.get(name) else {
            return;
        };
        let Ok(proxy_network) = PROXY.parse() else { return };

        let ports = proxy_reach::ports_across_networks(intent, name, service);
        // Each port leads to the tasks on the networks of all ports.
        if ports.iter().any(|port| port.network == local.network) {
            for port in &ports {
                self.add_proxy_port(side, &proxy_network, name, port);
            }
        }
    }

    /// Lets an endpoint of the HTTPS proxy send to the routed ports of other networks.
    fn let_proxy_out(&mut self, side: Side) {
        let intent = self.set.intent;
        for (name, service) in &intent.services {
            for port in proxy_reach::ports_across_networks(intent, name, service) {
                self.add_proxy_port(side, &port.network, name, &port);
            }
        }
    }

    /// Allows one port of `service` between the endpoint and the network `peer`.
    ///
    /// A closed port has no rule any more. It stays allowed for its open connections, since the data path starts no
    /// new one.
    fn add_proxy_port(&mut self, side: Side, peer: &Name, service: &Name, port: &ProxyPort) {
        let Some(rule) = proxy::rule_for(service, port.port) else {
            return;
        };
        let rule_id = if port.closed { ALWAYS } else { identity::of(&rule) };
        self.add_entries(side, identity::of_network(peer), rule.ports, rule_id);
    }

    fn open_target(&mut self, side: Side, local: &Local, ports: Ports, audience: Audience) {
        let Audience::ClusterAnd(mut ranges) = audience else {
            self.add_entries(side, FOREIGN, Some(ports), PUBLISHED);
            return;
        };

        let set = self.set;
        self.add_entries(side, NODES, Some(ports), PUBLISHED);
        for network in set.intent.networks.keys().filter(|name| **name != local.network) {
            self.add_entries(side, identity::of_network(network), Some(ports), PUBLISHED);
        }

        // A node that calls the port, or masquerades its client, may use any of its addresses.
        ranges.extend(self.node_addresses.iter().copied().map(IpNet::from));
        for range in ranges.into_iter().map(End::Range).filter(|range| set.is_outside(range)) {
            self.allow_peer(side, local, &range, Some(ports), PUBLISHED);
        }
    }

    fn add_outbound(&mut self, side: Side, local: &Local, ends: &BTreeSet<End>) {
        let set = self.set;
        for (name, service) in &set.intent.services {
            if local.service.as_ref() == Some(name) {
                // A task may always call its own service, and the link-local addresses that the service has opened.
                self.add_entries(side, vip_identity(name), None, ALWAYS);
                for address in model::link_local::opened(&service.spec) {
                    self.allow_peer(side, local, &End::Range(address.into()), None, ALWAYS);
                }
            } else {
                self.add_translated_ports(side, local, ends, name, service);
            }
        }

        if proxy::is_proxy(&local.party()) {
            self.let_proxy_out(side);
        }

        for rule in ends.iter().flat_map(|end| set.rules_from(end)) {
            self.allow_peer(side, local, &rule.to, rule.ports, identity::of(rule));
        }
    }

    /// Adds a verdict for each port of a service's virtual address (VIP) that leads to another port of its tasks.
    ///
    /// The client's guard sees the VIP's port, whereas rules name the tasks' port.
    fn add_translated_ports(
        &mut self,
        side: Side,
        local: &Local,
        ends: &BTreeSet<End>,
        name: &Name,
        service: &Service,
    ) {
        let Some(vip) = service.vips.get(&local.network) else {
            return;
        };
        let translated = self.set.translated_ports(name, &local.network);
        if translated.is_empty() {
            return;
        }

        let server_ends = self.set.matching_ends(&Party {
            addresses: vec![vip.v4.into()],
            ..Party::of_service(name, &local.network)
        });
        for (published, target) in translated {
            let rule = self
                .set
                .find_rule(ends, &server_ends, target)
                .map_or(NO_RULE, identity::of);
            self.add_entries(side, vip_identity(name), published.narrowest_ports(), rule);
        }
    }

    /// Adds entries for each identity that `peer` matches.
    fn allow_peer(&mut self, side: Side, local: &Local, peer: &End, ports: Option<Ports>, rule: RuleId) {
        if self.tables.is_cut {
            return;
        }

        let set = self.set;
        match peer {
            End::Service(_) | End::Label(..) | End::Stack(_) => {
                let shares_network = |name: &Name| {
                    set.intent
                        .services
                        .get(name)
                        .is_some_and(|service| service.networks().any(|network| *network == local.network))
                };
                for name in set.selected_services(peer).iter().filter(|name| shares_network(name)) {
                    self.add_entries(side, identity::of(name), ports, rule);
                }
            }
            End::Network(name) => self.add_entries(side, identity::of_network(name), ports, rule),
            End::Outside => self.add_entries(side, OUTSIDE, ports, rule),
            End::Nodes => {
                self.add_entries(side, HERE, ports, rule);
                self.add_entries(side, NODES, ports, rule);
                if side.direction == OUT {
                    let further = set
                        .further_node_addresses
                        .iter()
                        .map(|address| End::Range((*address).into()));
                    for range in further.filter(|range| set.is_outside(range)) {
                        self.allow_peer(side, local, &range, ports, rule);
                    }
                }
            }
            End::Range(range) => {
                // A single address in a network may be the identity of an endpoint without a service.
                if let IpNet::V4(single) = range
                    && single.prefix_len() == 32
                    && !set.is_outside(peer)
                {
                    self.add_entries(side, identity::of_endpoint(None, single.addr()), ports, rule);
                }
                self.range_entries
                    .entry(*range)
                    .or_default()
                    .push(RangeEntry { side, ports, rule });
            }
        }
    }

    /// Adds the entries that cover `ports` for one peer. `None` covers all traffic.
    fn add_entries(&mut self, side: Side, peer: PeerId, ports: Option<Ports>, rule: RuleId) {
        match ports {
            None => self.add_entry(side, peer, ALL_PORTS, rule),
            Some(ports) => {
                for block in PortBlock::covering(ports.protocol, ports.first, ports.last) {
                    self.add_entry(side, peer, block, rule);
                }
            }
        }
    }

    /// Adds one entry if there is room. The first entry for a key wins.
    fn add_entry(&mut self, side: Side, peer: PeerId, block: PortBlock, rule: RuleId) {
        // netd's own entries may also use the part of the map that is closed to users' rules.
        let capacity = match rule {
            NO_RULE | PUBLISHED | ALWAYS | AUDITED => MAX_RULE_ENTRIES,
            _ => ROOM_FOR_RULES,
        };
        if self.tables.rules.len() >= capacity {
            self.tables.is_cut = true;
            return;
        }

        let key = RuleKey::new(side.class, side.direction, peer, block);
        self.tables.rules.entry(key).or_insert(rule);
    }

    /// Adds the ranges of addresses and their entries.
    ///
    /// The kernel finds only the narrowest range of an address. So each range also gets the entries of the wider
    /// ones, as long as they lie in the same network.
    fn add_ranges(&mut self) {
        let intent = self.set.intent;
        let range_entries = std::mem::take(&mut self.range_entries);
        let subnets = intent.networks.values().flat_map(|network| network.subnets());
        let all_addresses = [Ipv4Net::default().into(), Ipv6Net::default().into()];

        for range in range_entries.keys().copied().chain(subnets).chain(all_addresses) {
            let network = network_containing(intent, range);
            // The id stays 0 unless a rule applies to the range.
            let mut value = Range {
                id: 0,
                zone: network.map_or(OUTSIDE, identity::of_network),
            };
            for (wider, entries) in enclosing_ranges(range).filter_map(|wider| range_entries.get_key_value(&wider)) {
                if network_containing(intent, *wider) == network && !self.tables.is_cut {
                    value.id = identity::of(range);
                    for entry in entries {
                        self.add_entries(entry.side, value.id, entry.ports, entry.rule);
                    }
                }
            }

            self.tables.ranges.insert(range_key(range), value);
        }
        self.add_broadcast_addresses();
    }

    /// Marks each subnet's broadcast address, which the program treats like a multicast group.
    fn add_broadcast_addresses(&mut self) {
        for (name, network) in &self.set.intent.networks {
            for subnet in network.subnets().filter(|subnet| subnet.addr().is_ipv4()) {
                let key = RangeKey {
                    prefix_len: 128,
                    address: identity::encode_address(subnet.broadcast()).w,
                };
                let zone = identity::of_network(name);
                self.tables.ranges.insert(key, Range { id: BROADCAST, zone });
            }
        }
    }
}
