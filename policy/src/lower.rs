//! Turns the rules that concern a node's endpoints into the entries of its maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ebpf_abi::{
    policy::{
        self as abi, ALWAYS, FOREIGN, Guard, HERE, IN, MAX_RULE_ENTRIES, NO_RULE, NODES, OUT, OUTSIDE, PUBLISHED,
        Range, RangeKey, RuleKey, VIP,
    },
    port_ranges::PortBlock,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{Intent, Name, spec::PolicyMode};

use crate::{
    identity,
    modes::Modes,
    party::{Party, network_around, widening},
    rule::{End, Port, Ports},
    rule_set::RuleSet,
    verdict::{published_targets, translations},
};

/// The rest of the map is kept for health checks and published ports.
pub const ROOM_FOR_RULES: usize = 200_000;

/// An endpoint of this node that has a mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Local {
    pub service: Option<Name>,
    pub network: Name,
    pub v4: Ipv4Addr,
    pub v6: Option<IpAddr>,
    pub modes: Modes,
    /// The targets of an attachment's port mappings.
    pub mapped: Vec<Port>,
}

impl Local {
    /// Its addresses, as the maps have them.
    pub fn words(&self) -> Vec<ebpf_abi::Addr> {
        self.party().addresses.into_iter().map(identity::words).collect()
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

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// By [`Guard::endpoint`], and without tags.
    pub guards: BTreeMap<u64, Guard>,
    pub ranges: BTreeMap<RangeKey, Range>,
    pub rules: BTreeMap<RuleKey, u64>,
    /// `rules` had no room for all entries.
    pub is_cut: bool,
}

/// The entries of one class in one direction.
#[derive(Clone, Copy)]
struct Side {
    class: u64,
    direction: u8,
}

struct Lowering<'a> {
    set: &'a RuleSet<'a>,
    tables: Tables,
    /// Entries for ranges, which the narrower ranges must get too.
    for_ranges: BTreeMap<IpNet, Vec<(Side, Option<Ports>, u64)>>,
}

pub fn tables(intent: &Intent, locals: &BTreeMap<u64, Local>) -> Tables {
    // A node that has lost its last guard must equal one that never had any.
    if locals.is_empty() {
        return Tables::default();
    }
    let set = &RuleSet::new(intent);
    let mut lowering = Lowering {
        set,
        tables: Tables::default(),
        for_ranges: BTreeMap::new(),
    };
    let mut done = BTreeSet::new();
    for (endpoint, local) in locals {
        let ends = set.ends(&local.party());
        let ranges = Vec::from_iter(ends.iter().filter(|end| matches!(end, End::Range(_))));
        let class = identity::of(format_args!(
            "{:?} {} {ranges:?} {:?}",
            local.service, local.network, local.mapped
        ));
        // Also for a direction that is off: its rules let a lost flow be restored by an answer.
        if done.insert(class) {
            lowering.way_in(Side { class, direction: IN }, local, &ends);
            lowering.way_out(Side { class, direction: OUT }, local, &ends);
        }
        let guard = Guard {
            endpoint: *endpoint,
            identity: identity::of_endpoint(local.service.as_ref(), local.v4),
            class,
            zone: identity::of_network(&local.network),
            inward: number(local.modes.inward),
            outward: number(local.modes.outward),
            ..Guard::default()
        };
        lowering.tables.guards.insert(*endpoint, guard);
    }
    lowering.finish()
}

fn number(mode: PolicyMode) -> u8 {
    match mode {
        PolicyMode::Off => abi::OFF,
        PolicyMode::Audit => abi::AUDIT,
        _ => abi::ENFORCE,
    }
}

impl Lowering<'_> {
    fn way_in(&mut self, side: Side, local: &Local, ends: &BTreeSet<End>) {
        let set = self.set;
        self.put(side, HERE, None, ALWAYS);
        let service = local.service.as_ref().and_then(|name| set.intent.services.get(name));
        for ports in service
            .into_iter()
            .flat_map(published_targets)
            .chain(local.mapped.iter().filter_map(|port| port.alone()))
        {
            self.put(side, FOREIGN, Some(ports), PUBLISHED);
        }
        for rule in ends.iter().flat_map(|end| set.arriving(end)) {
            self.allow(side, local, &rule.from, rule.ports, identity::of(rule));
        }
    }

    fn way_out(&mut self, side: Side, local: &Local, ends: &BTreeSet<End>) {
        let set = self.set;
        for (name, service) in &set.intent.services {
            if local.service.as_ref() == Some(name) {
                self.put(side, identity::of(name) | VIP, None, ALWAYS);
                for address in &service.spec.fields.allow_link_local {
                    self.allow(side, local, &End::Range(IpAddr::V4(*address).into()), None, ALWAYS);
                }
            } else if let Some(vip) = service
                .vips
                .get(&local.network)
                .filter(|_| translations(service).next().is_some())
            {
                let server = set.ends(&Party {
                    addresses: vec![vip.v4.into()],
                    ..Party::of_service(name, &local.network)
                });
                for (published, target) in translations(service) {
                    self.put(
                        side,
                        identity::of(name) | VIP,
                        published.alone(),
                        set.find(ends, &server, target).map_or(NO_RULE, identity::of),
                    );
                }
            }
        }
        for rule in ends.iter().flat_map(|end| set.leaving(end)) {
            self.allow(side, local, &rule.to, rule.ports, identity::of(rule));
        }
    }

    fn allow(&mut self, side: Side, local: &Local, peer: &End, ports: Option<Ports>, rule: u64) {
        let set = self.set;
        match peer {
            _ if self.tables.is_cut => {}
            End::Service(_) | End::Label(..) | End::Stack(_) => {
                let is_near = |name: &Name| {
                    set.intent
                        .services
                        .get(name)
                        .is_some_and(|service| service.networks().any(|network| *network == local.network))
                };
                for name in set.services(peer).iter().filter(|name| is_near(name)) {
                    self.put(side, identity::of(name), ports, rule);
                }
            }
            End::Network(name) => self.put(side, identity::of_network(name), ports, rule),
            End::Outside => self.put(side, OUTSIDE, ports, rule),
            End::Nodes => {
                self.put(side, HERE, ports, rule);
                self.put(side, NODES, ports, rule);
            }
            End::Range(range) => {
                if let IpNet::V4(single) = range
                    && single.prefix_len() == 32
                    && !set.is_outside(peer)
                {
                    self.put(side, identity::of_endpoint(None, single.addr()), ports, rule);
                }
                self.for_ranges.entry(*range).or_default().push((side, ports, rule));
            }
        }
    }

    fn put(&mut self, side: Side, peer: u64, ports: Option<Ports>, rule: u64) {
        let everything = ports.is_none().then_some(PortBlock { word: 0, free_bits: 24 });
        for block in ports
            .into_iter()
            .flat_map(|ports| PortBlock::covering(ports.protocol, ports.first, ports.last))
            .chain(everything)
        {
            let room = if rule <= ALWAYS {
                MAX_RULE_ENTRIES
            } else {
                ROOM_FOR_RULES
            };
            if self.tables.rules.len() >= room {
                self.tables.is_cut = true;
            } else {
                self.tables
                    .rules
                    .entry(RuleKey::new(side.class, side.direction, peer, block))
                    .or_insert(rule);
            }
        }
    }

    /// The kernel finds only the narrowest range of an address.
    fn finish(mut self) -> Tables {
        let (intent, for_ranges) = (self.set.intent, std::mem::take(&mut self.for_ranges));
        let subnets = intent.networks.values().flat_map(|network| network.subnets());
        let families = [Ipv4Net::default().into(), Ipv6Net::default().into()];
        for range in for_ranges.keys().copied().chain(subnets).chain(families) {
            let network = network_around(intent, range);
            let mut value = Range {
                id: 0,
                zone: network.map_or(OUTSIDE, identity::of_network),
            };
            for (wider, entries) in widening(range).filter_map(|wider| for_ranges.get_key_value(&wider)) {
                if network_around(intent, *wider) == network && !self.tables.is_cut {
                    value.id = identity::of(range);
                    for (side, ports, rule) in entries {
                        self.put(*side, value.id, *ports, *rule);
                    }
                }
            }
            let prefix_len = u32::from(128 - range.max_prefix_len() + range.prefix_len());
            self.tables.ranges.insert(
                RangeKey {
                    prefix_len,
                    address: identity::words(range.network()).w,
                },
                value,
            );
        }
        self.tables
    }
}
