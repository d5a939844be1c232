//! Finds out which addresses a command needs, so that the leader can free them before it proposes the command.

use std::borrow::Cow;

use model::{ApiError, Name, Release, ServiceSpec, Vni, intent::ObjectKey};

use super::{Command, State};
use crate::{
    STACK_LABEL,
    addresses::{self, AddressChange, AddressRequest, AddressSpace, Demand, Need, Observed, Step, Want},
    rows::Facts,
};

/// With fewer free VIPs in a pool, concurrent commands may take the last ones from each other.
const PLENTY: u32 = 256;
/// A service that is older has clients that may remember its VIP. In ms.
const SAME_DEPLOYMENT: u64 = 300_000;
/// A VIP that gives way takes the last of so many free addresses, since users number theirs from the start.
const OUT_OF_THE_WAY: usize = 64;

impl State {
    /// Whether the command takes addresses that may be scarce. If not, it needs no [`State::address_step`].
    pub fn competes_for_addresses(&self, command: &Command) -> bool {
        let Some((name, spec)) = self.new_spec(command) else {
            return wanted(command).is_some();
        };
        self.demands(name, &spec)
            .any(|(vni, demand)| demand.needs_ledger() || self.pooled_vips(vni) < PLENTY)
    }

    /// The leader's next step before it proposes `command`, with the network. `None`: propose it.
    pub fn address_step(&self, command: &Command, observed: &Observed<'_>) -> Option<(Vni, Step)> {
        if let Some((vni, want)) = wanted(command) {
            let refusal = self.address_refusal(command)?;
            let need = match want {
                Want::At(offset) if refusal.reason == "in_use" => Need::At(*offset),
                _ if refusal.reason == "exhausted" => Need::Any,
                _ => return None,
            };
            let allocator = self.allocator(self.applied + 1, vni).ok()?;
            return self.open_first(vni, addresses::next_step(&allocator, &[need], observed));
        }
        let (name, spec) = self.new_spec(command)?;
        self.room_for_service(name, &spec, observed)
    }

    /// A stack's services arrive one by one, so an earlier one may have got as its VIP what a later one names. That VIP
    /// gives way. `unix_ms` is the time of the wall clock.
    pub fn vip_in_the_way(&self, command: &Command, unix_ms: u64) -> Option<(Vni, Step)> {
        let (name, spec) = self
            .new_spec(command)
            .filter(|_| model::format::of(&self.intent) >= Release(0, 4))?;
        let stack = spec.labels.get(STACK_LABEL)?;
        addresses::check_service(&self.intent, name, &spec).ok()?;
        let gives_way = |other: Name| {
            let is_sibling = other != *name
                && self
                    .intent
                    .services
                    .get(&other)
                    .is_some_and(|s| s.spec.labels.get(STACK_LABEL) == Some(stack));
            is_sibling && unix_ms.abs_diff(self.intent.meta(&ObjectKey::Service(other)).created_ms) < SAME_DEPLOYMENT
        };
        self.demands(name, &spec)
            .filter(|(_, demand)| demand.needs_ledger())
            .find_map(|(vni, demand)| {
                let allocator = self.allocator(self.applied + 1, vni).ok()?;
                let mut named = demand.listed;
                if let Some(Need::At(vip)) = demand.vip {
                    named.insert(vip);
                }
                let from = *named
                    .iter()
                    .find(|offset| allocator.automatic_vip_at(**offset).is_some_and(gives_way))?;
                let to = allocator
                    .free()
                    .filter(|offset| !named.contains(offset))
                    .take(OUT_OF_THE_WAY)
                    .last()?;
                Some((vni, Step::Propose(AddressChange::MoveVip { from, to })))
            })
    }

    /// Why the log would refuse a node's request. A waiting task repeats it, which must not fill the log.
    pub fn address_refusal(&self, command: &Command) -> Option<ApiError> {
        let Command::Addresses { vni, change } = command else {
            return None;
        };
        let allocator = self.allocator(self.applied + 1, *vni);
        allocator.and_then(|mut allocator| allocator.apply(change)).err()
    }

    /// For a dry run: acts as if the nodes gave up whatever the leader would ask for.
    pub(super) fn assume_room(&mut self, index: u64, name: &Name, spec: &ServiceSpec) {
        let spec = with_network(spec);
        let facts = Facts::default();
        let observed = Observed {
            facts: &facts,
            applied: self.intent.nodes.keys().map(|node| (*node, u64::MAX)).collect(),
        };
        while let Some((vni, Step::Propose(change))) = self.room_for_service(name, &spec, &observed) {
            if self.change_addresses(index, vni, &change).is_err() {
                return;
            }
            self.edit_ledger(index, vni, |allocator| {
                for block in allocator.ledger.recalled.clone().into_keys() {
                    allocator.release_block(block);
                }
            });
        }
    }

    fn room_for_service(&self, name: &Name, spec: &ServiceSpec, observed: &Observed<'_>) -> Option<(Vni, Step)> {
        addresses::check_service(&self.intent, name, spec).ok()?;
        self.demands(name, spec).find_map(|(vni, demand)| {
            if !self.has_ledger(vni) && !demand.needs_ledger() {
                return (self.pooled_vips(vni) == 0).then_some((vni, Step::Propose(AddressChange::Open)));
            }
            let mut allocator = self.allocator(self.applied + 1, vni).ok()?;
            let needs = allocator.unmet(name, &demand);
            self.open_first(vni, addresses::next_step(&allocator, &needs, observed))
        })
    }

    /// The quarantines of pools have no revision that nodes could reach.
    fn open_first(&self, vni: Vni, step: Step) -> Option<(Vni, Step)> {
        match step {
            Step::Proceed => None,
            Step::Wait if !self.has_ledger(vni) => Some((vni, Step::Propose(AddressChange::Open))),
            step => Some((vni, step)),
        }
    }

    /// Leaves out the networks where the service needs nothing new for certain.
    fn demands(&self, name: &Name, spec: &ServiceSpec) -> impl Iterator<Item = (Vni, Demand)> {
        let old = self.intent.services.get(name);
        spec.networks.iter().filter_map(move |on| {
            let network = self.intent.networks.get(on)?;
            let demand = Demand::of(&AddressSpace::new(&self.intent, on, network), spec, None);
            let lacks_vip = demand.vip.is_some() && old.is_none_or(|old| !old.vips.contains_key(on));
            (lacks_vip || demand.needs_ledger()).then_some((network.vni, demand))
        })
    }

    fn pooled_vips(&self, vni: Vni) -> u32 {
        self.nets.get(&vni).map_or(0, |pools| pools.vips.available())
    }

    fn new_spec<'a>(&'a self, command: &'a Command) -> Option<(&'a Name, Cow<'a, ServiceSpec>)> {
        match command {
            Command::IfMatch { command, .. } | Command::Annotated { command, .. } => self.new_spec(command),
            Command::CreateService { name, .. } if self.intent.services.contains_key(name) => None,
            Command::CreateService { name, spec } | Command::ReplaceService { name, spec, .. } => {
                Some((name, with_network(spec)))
            }
            Command::Rollback { name } => Some((
                name,
                Cow::Borrowed(self.intent.services.get(name)?.previous.as_deref()?),
            )),
            _ => None,
        }
    }
}

fn wanted(command: &Command) -> Option<(Vni, &Want)> {
    match command {
        Command::Addresses {
            vni,
            change: AddressChange::Request(_, AddressRequest::Take(want)),
        } => Some((*vni, want)),
        _ => None,
    }
}

fn with_network(spec: &ServiceSpec) -> Cow<'_, ServiceSpec> {
    let mut spec = Cow::Borrowed(spec);
    if spec.networks.is_empty() {
        spec.to_mut().networks.extend("default".parse::<Name>());
    }
    spec
}
