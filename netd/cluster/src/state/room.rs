//! Finds out which addresses a command needs, so that the leader can free them before it proposes the command.
//!
//! An unused address may still be unavailable. It may be in *quarantine*, the wait between its release and its reuse.
//! Or it may lie in a *block*, a range that one node manages by itself until the leader *recalls* it (asks for it
//! back). A network with only pools of virtual addresses (VIPs) and blocks first has to *open* a *ledger*, which
//! records the owner of each single address. `addresses::pressure` chooses the steps.
//!
//! A [`Want`] is what a node requests for one endpoint, and a [`Demand`] is what a service requires on one network.
//! Both are reduced to [`Need`]s: addresses that must be free. The leader calls [`State::address_step`] repeatedly, and
//! commits or awaits each [`Step`] towards them.
//!
//! The planning drops errors of validation: an invalid command gets no step, and the state machine then refuses it.

use std::borrow::Cow;

use model::{ApiError, Name, STACK_LABEL, ServiceSpec, Vni, intent::ObjectKey, ledger::Owner};
use netd_gossip::facts::Facts;

use super::{Command, State};
use crate::addresses::{self, AddressChange, AddressRequest, AddressSpace, Demand, Need, Observed, Step, Want};

/// With fewer free VIPs in a pool, concurrent commands may take the last ones from each other.
const SCARCE_VIPS: u32 = 256;
/// For how long after its creation a service's VIP may still be moved. Later, clients may remember the VIP.
const SAME_DEPLOYMENT_MS: u64 = 300_000;
/// A moved VIP takes the last of this many free addresses, since users choose theirs from the start of a subnet.
const RELOCATION_DISTANCE: usize = 64;

impl State {
    /// Whether the command may take a new address or block.
    pub fn allocates_addresses(&self, command: &Command) -> bool {
        match self.new_spec(command) {
            Some((name, spec)) => self.new_demands(name, &spec).next().is_some(),
            None => requested_address(command).is_some() || matches!(command, Command::AssignBlock { .. }),
        }
    }

    /// Whether the command takes addresses that may be scarce. If not, it needs no [`State::address_step`].
    pub fn competes_for_addresses(&self, command: &Command) -> bool {
        let Some((name, spec)) = self.new_spec(command) else {
            return requested_address(command).is_some();
        };
        self.new_demands(name, &spec)
            .any(|(vni, demand)| demand.needs_ledger() || self.free_pooled_vips(vni) < SCARCE_VIPS)
    }

    /// Returns the leader's next step before it proposes `command`, and the network that it concerns. `None` means
    /// that the command can be proposed.
    pub fn address_step(&self, command: &Command, observed: &Observed<'_>) -> Option<(Vni, Step)> {
        if let Some((vni, want)) = requested_address(command) {
            let refusal = self.address_refusal(command)?;
            let need = match want {
                Want::At(offset) if addresses::is_in_use(&refusal) => Need::At(*offset),
                _ if addresses::is_exhausted(&refusal) => Need::Any,
                _ => return None,
            };
            let allocator = self.allocator(self.next_log_index(), vni).ok()?;
            return self.resolve_step(vni, addresses::next_step(&allocator, &[need], observed));
        }

        let (name, spec) = self.new_spec(command)?;
        self.step_for_service(name, &spec, observed)
    }

    /// Returns a step that moves an automatic VIP off an address which `command` asks for, if that is allowed.
    ///
    /// A stack's services arrive one by one, so an earlier one may have got as its VIP what a later one names.
    /// `unix_ms` is the time of the wall clock.
    pub fn vip_relocation_step(&self, command: &Command, unix_ms: u64) -> Option<(Vni, Step)> {
        let (name, spec) = self.new_spec(command)?;
        let stack = spec.labels.get(STACK_LABEL)?;
        addresses::check_service(&self.intent, name, &spec).ok()?;

        let may_move = |other: Name| other != *name && self.is_new_in_stack(other, stack, unix_ms);
        self.new_demands(name, &spec).find_map(|(vni, demand)| {
            let change = self.plan_vip_move(vni, demand, may_move)?;
            Some((vni, Step::Propose(change)))
        })
    }

    /// Whether a service belongs to `stack`, and is so young that it counts as part of the current deployment.
    fn is_new_in_stack(&self, name: Name, stack: &String, unix_ms: u64) -> bool {
        let service = self.intent.services.get(&name);
        let is_in_stack = service.is_some_and(|service| service.spec.labels.get(STACK_LABEL) == Some(stack));
        is_in_stack && unix_ms.abs_diff(self.intent.meta(&ObjectKey::Service(name)).created_ms) < SAME_DEPLOYMENT_MS
    }

    /// Finds an address of `demand` that is the automatic VIP of a service which `may_move`, and a new one for that
    /// VIP.
    fn plan_vip_move(&self, vni: Vni, demand: Demand, may_move: impl Fn(Name) -> bool) -> Option<AddressChange> {
        if !demand.needs_ledger() {
            return None;
        }

        let allocator = self.allocator(self.next_log_index(), vni).ok()?;
        let mut named = demand.listed;
        if let Some(Need::At(vip)) = demand.vip {
            named.insert(vip);
        }

        let from = *named
            .iter()
            .find(|offset| allocator.automatic_vip_at(**offset).is_some_and(&may_move))?;
        let to = allocator
            .free()
            .filter(|offset| !named.contains(offset) && !allocator.peers.contains(offset))
            .take(RELOCATION_DISTANCE)
            .last()?;
        Some(AddressChange::MoveVip { from, to })
    }

    /// Predicts why a node's request for an address would be refused. A waiting task repeats its request, and those
    /// attempts must not fill the log.
    pub fn address_refusal(&self, command: &Command) -> Option<ApiError> {
        let Command::Addresses { vni, change } = command else {
            return None;
        };
        let allocator = self.allocator(self.next_log_index(), *vni);
        allocator.and_then(|mut allocator| allocator.apply(change)).err()
    }

    /// For a dry run: acts as if the nodes gave up whatever the leader would ask for.
    pub(super) fn assume_room(&mut self, index: u64, name: &Name, spec: &ServiceSpec) {
        let spec = with_default_network(spec);
        let facts = Facts::default();
        // No node reports an endpoint, and each has applied every revision, so no quarantine needs waiting for.
        let observed = Observed {
            facts: &facts,
            applied: self.intent.nodes.keys().map(|node| (*node, u64::MAX)).collect(),
        };

        // Each round opens a ledger, releases blocks or borrowed addresses, or ends quarantines. The loop ends
        // because a ledger opens once, no round gives anything to a node, and only a release starts a quarantine.
        while let Some((vni, step)) = self.step_for_service(name, &spec, &observed) {
            let change = match step {
                Step::Propose(change) => Some(change),
                Step::Wait => self.return_of_leaving_task(vni),
                Step::Proceed | Step::Held(_) => None,
            };
            let Some(change) = change else { return };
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

    /// Returns the request with which a node will give up the address of a task that is no longer placed there.
    ///
    /// It takes any such task of the network. A caller that awaits a certain address repeats the call.
    fn return_of_leaving_task(&self, vni: Vni) -> Option<AddressChange> {
        let mut grants = self.intent.fields.ledgers.get(&vni)?.grants.iter();
        grants.find_map(|(&offset, grant)| match (&grant.owner, grant.node) {
            (Owner::Task(service, slot), Some(node)) if !self.intent.holds(service, node, *slot) => {
                let returned = AddressRequest::Return([(offset, grant.since)].into());
                Some(AddressChange::Request(node, returned))
            }
            _ => None,
        })
    }

    fn step_for_service(&self, name: &Name, spec: &ServiceSpec, observed: &Observed<'_>) -> Option<(Vni, Step)> {
        addresses::check_service(&self.intent, name, spec).ok()?;
        self.new_demands(name, spec).find_map(|(vni, demand)| {
            if !self.has_ledger(vni) && !demand.needs_ledger() {
                return (self.free_pooled_vips(vni) == 0).then_some((vni, Step::Propose(AddressChange::Open)));
            }
            let mut allocator = self.allocator(self.next_log_index(), vni).ok()?;
            let needs = allocator.unmet_needs(name, &demand);
            self.resolve_step(vni, addresses::next_step(&allocator, &needs, observed))
        })
    }

    /// Turns a step into the result of [`State::address_step`].
    fn resolve_step(&self, vni: Vni, step: Step) -> Option<(Vni, Step)> {
        match step {
            Step::Proceed => None,
            // Waiting would be in vain: only a ledger's quarantines have a revision that the nodes can confirm.
            Step::Wait if !self.has_ledger(vni) => Some((vni, Step::Propose(AddressChange::Open))),
            step => Some((vni, step)),
        }
    }

    /// The service's demand on each network where it may need a new address.
    fn new_demands(&self, name: &Name, spec: &ServiceSpec) -> impl Iterator<Item = (Vni, Demand)> {
        let old = self.intent.services.get(name);
        spec.networks.iter().filter_map(move |network_name| {
            let network = self.intent.networks.get(network_name)?;
            let space = AddressSpace::new(&self.intent, network_name, network);
            let demand = Demand::of(&self.intent, &space, name, spec, None);
            let lacks_vip = demand.vip.is_some() && old.is_none_or(|old| !old.vips.contains_key(network_name));
            (lacks_vip || demand.needs_ledger()).then_some((network.vni, demand))
        })
    }

    /// The earliest index at which a command proposed now can be applied. Predictions use it as the command's revision.
    fn next_log_index(&self) -> u64 {
        self.applied + 1
    }

    /// The number of free VIPs in the pool, without the addresses of outside machines.
    fn free_pooled_vips(&self, vni: Vni) -> u32 {
        let Some(pools) = self.nets.get(&vni) else { return 0 };
        let mut peers = self.peer_offsets(vni);
        peers.retain(|offset| pools.vips.is_available(*offset));
        pools.vips.available().saturating_sub(peers.len() as u32)
    }

    /// The service and the specification that `command` would store, if any.
    fn new_spec<'a>(&'a self, command: &'a Command) -> Option<(&'a Name, Cow<'a, ServiceSpec>)> {
        match command {
            Command::IfMatch { command, .. } | Command::Annotated { command, .. } => self.new_spec(command),
            Command::CreateService { name, .. } if self.intent.services.contains_key(name) => None,
            Command::CreateService { name, spec } | Command::ReplaceService { name, spec, .. } => {
                Some((name, with_default_network(spec)))
            }
            Command::Rollback { name } => Some((
                name,
                Cow::Borrowed(self.intent.services.get(name)?.previous.as_deref()?),
            )),
            _ => None,
        }
    }
}

fn requested_address(command: &Command) -> Option<(Vni, &Want)> {
    match command {
        Command::Addresses {
            vni,
            change: AddressChange::Request(_, AddressRequest::Take(want)),
        } => Some((*vni, want)),
        _ => None,
    }
}

/// Attaches a service that names no network to the network `default`.
fn with_default_network(spec: &ServiceSpec) -> Cow<'_, ServiceSpec> {
    let mut spec = Cow::Borrowed(spec);
    if spec.networks.is_empty()
        && let Ok(default_network) = "default".parse::<Name>()
    {
        spec.to_mut().networks.push(default_network);
    }
    spec
}
