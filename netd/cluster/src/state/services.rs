//! Commands that create, change and remove services.
//!
//! Every change of a specification goes through [`State::put_service`]. It validates the specification, allocates the
//! service's index, virtual IPs (VIPs) and published ports, starts a rollout if tasks must be replaced, and places
//! the service's slots on nodes.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name, PublishMode, ServiceSpec,
    fields::FieldSet,
    handover,
    intent::{Network, ObjectKey, PortKey, PublishedPort, Rollout, Service, Vip},
    limits::MAX_DRAIN_TIMEOUT_MS,
};

use super::{Applied, Cause, CommandRefusal, State, listed, ports::AllocatedPorts, rollouts};
use crate::{
    addresses::needs_vips,
    ipam::QUARANTINE_MS,
    stored::{RaisedLimits, Rules},
};

impl State {
    pub(super) fn create_service(
        &mut self,
        index: u64,
        name: &Name,
        spec: &ServiceSpec,
    ) -> Result<Applied, CommandRefusal> {
        if self.intent.services.contains_key(name) {
            return Err(CommandRefusal::conflict(
                Cause::new("exists", "service", name),
                format!("the service {name} exists already"),
                format!("netctl service inspect {name}"),
            ));
        }
        self.put_service(index, name, spec.clone(), None)
    }

    pub(super) fn scale(&mut self, index: u64, name: &Name, replicas: u32) -> Result<Applied, CommandRefusal> {
        let old = self.service(name)?.clone();
        let spec = ServiceSpec {
            replicas,
            ..old.spec.clone()
        };
        self.put_service(index, name, spec, Some(old))
    }

    /// Removes a service, and quarantines its index, addresses and ports.
    pub(super) fn remove_service(&mut self, index: u64, name: &Name) -> Result<Applied, CommandRefusal> {
        let old = self.service(name)?.clone();
        // Only the leader knows whether the request removes a whole stack, so it checks the users within one.
        super::egress::check_gateway_removal(&self.intent, name, true)?;
        super::moved_addresses::check_removal(&self.intent, name)?;
        self.unplace(index, name);
        self.intent_mut(index).services.remove(name);
        self.remember_taken_over(index, name, &old.spec);
        self.avoided.remove(name);
        self.forget_moves(index, name);

        self.release_addresses(index, name);
        let now = self.now_ms;
        self.indices.release(old.index, now, QUARANTINE_MS);
        for (network, vip) in &old.vips {
            self.release_vip(network, *vip);
        }
        for port in old.ports.values() {
            self.release_port(name, port, std::iter::empty());
        }
        self.hold_ranges(name, &[]);

        self.place_missing(index);
        Ok(Applied::Done)
    }

    /// Finds a service. The refusal lists the existing ones.
    pub(super) fn service(&self, name: &Name) -> Result<&Service, CommandRefusal> {
        self.intent.services.get(name).ok_or_else(|| {
            let known = self.intent.services.keys().map(Name::to_string).collect();
            CommandRefusal::not_found(
                format!("there is no service {name}; services: {}", listed(known)),
                format!("netctl service create {name}"),
            )
        })
    }

    /// Creates a service, or updates `old`. Runs every step that can be refused before it changes the service.
    pub(super) fn put_service(
        &mut self,
        index: u64,
        name: &Name,
        mut spec: ServiceSpec,
        old: Option<Service>,
    ) -> Result<Applied, CommandRefusal> {
        self.normalize_networks(&mut spec, old.as_ref());
        if self.intent.fields.cluster.extended_syntax {
            self.check_spec(name, &crate::stored::original_syntax::reduced(&spec))?;
        } else {
            self.check_spec(name, &spec)?;
        }
        if let Some(old) = &old
            && old.spec == spec
        {
            return Ok(Applied::Service { index: old.index });
        }

        // A confirmation completes the deployment that has just changed the service. It must keep that change's
        // rollout, and the target of its rollback.
        if let Some(old) = &old
            && Rules::of(&self.intent).confirms_handovers
            && handover::is_confirmation(&old.spec, &spec)
        {
            let confirmed = Service { spec, ..old.clone() };
            self.intent_mut(index).services.insert(name.clone(), confirmed);
            self.place_sparing_files(index, [name.clone()]);
            return Ok(Applied::Service { index: old.index });
        }

        let (generation, rollout) = match &old {
            Some(old) if spec.job.is_none() => self.rollout_to(index, name, old, &spec)?,
            _ => (index, None),
        };
        let resources = self.allocate_resources(index, name, &spec, rollout.as_ref(), old.as_ref())?;

        // Nothing can be refused from here on.
        let service = Service {
            index: resources.index,
            vips: resources.vips,
            ports: resources.ports,
            generation,
            changed: index,
            previous: old
                .as_ref()
                .map(|old| Box::new(rollouts::rollback_target(&self.intent, old, &spec))),
            rollout,
            problem: old.as_ref().and_then(|old| old.problem.clone()),
            spec,
        };
        match &old {
            Some(old) => self.store_updated_service(index, name, old, service),
            None => self.store_new_service(index, name, service),
        }
        self.record_new_ports(index, name, old.as_ref());
        Ok(Applied::Service { index: resources.index })
    }

    /// Puts a service without networks on `default`, and drops its aliases and options on the networks that it leaves.
    fn normalize_networks(&self, spec: &mut ServiceSpec, old: Option<&Service>) {
        if spec.networks.is_empty() {
            let default = self.intent.networks.keys().find(|name| name.as_str() == "default");
            spec.networks.extend(default.cloned());
        }

        let Some(old) = old else { return };
        let leaves = |network: &Name| !spec.networks.contains(network) && old.spec.networks.contains(network);
        spec.aliases.retain(|network, _| !leaves(network));
        spec.literal_aliases.retain(|network, _| !leaves(network));
        spec.network_options.retain(|network, _| !leaves(network));
    }

    fn store_new_service(&mut self, index: u64, name: &Name, service: Service) {
        self.hold_ports_of(name, &service);
        self.drop_inherited_unnamed(index, name, &service.spec);
        self.intent_mut(index).services.insert(name.clone(), service);
        let may_free_room = false;
        self.place_changed_service(index, name, may_free_room);
    }

    fn store_updated_service(&mut self, index: u64, name: &Name, old: &Service, new: Service) {
        // Any change runs a job again from the start.
        let reruns_job = new.spec.job.is_some();
        if reruns_job {
            self.unplace(index, name);
        }
        let had_ended_slots = self.has_ended_slots(name);
        self.reconcile_ends_with_spec(index, name, old, &new.spec);

        let old_reservation = old.spec.placement.reserve;
        let new_reservation = new.spec.placement.reserve;
        let may_free_room = reruns_job
            || host_ports(&old.ports, &old.spec) != host_ports(&new.ports, &new.spec)
            || super::field_check::affects_placement(&old.spec, &new.spec)
            || old_reservation != new_reservation;
        let needs_placement = may_free_room
            || had_ended_slots
            || new.rollout.is_some()
            || self.changes_placement_inputs(&old.spec, &new.spec);

        self.release_replaced_resources(name, old, &new);
        self.hold_ports_of(name, &new);
        self.change_reservation(name, old_reservation, new_reservation);
        self.intent_mut(index).services.insert(name.clone(), new);
        self.release_addresses(index, name);

        if needs_placement {
            self.place_changed_service(index, name, may_free_room);
        }
    }

    fn changes_placement_inputs(&self, old: &ServiceSpec, new: &ServiceSpec) -> bool {
        let changes_count = old.mode != new.mode || old.replicas != new.replicas || old.has_tasks() != new.has_tasks();
        let changes_rules = old.limits != new.limits || old.placement != new.placement;
        let knows_data =
            !self.intent.register().volumes.is_empty() || !self.intent.fields.cluster.replica_files.is_empty();
        // New mounts usually start a rollout, but a service whose tasks all wait for their data has none.
        let changes_data = knows_data && old.run().mounts != new.run().mounts;
        changes_count || changes_rules || changes_data
    }

    /// Places a service. If it shrinks, or `may_free_room` in another way, other services' unplaced slots are retried.
    fn place_changed_service(&mut self, index: u64, name: &Name, may_free_room: bool) {
        let tasks_before = self.count_placed_tasks(name);
        self.place_all(index, [name.clone()]);
        if may_free_room || self.count_placed_tasks(name) < tasks_before {
            self.place_missing(index);
        }
    }

    fn count_placed_tasks(&self, name: &Name) -> u64 {
        let placed = self.intent.placements.get(name);
        placed.map_or(0, |placed| placed.values().map(|slots| u64::from(slots.len())).sum())
    }

    /// Adds a service's ports and ranges to the indices of their holders.
    pub(super) fn hold_ports_of(&mut self, name: &Name, service: &Service) {
        for port in service.ports.values() {
            self.hold_port(name, &port.spec);
        }
        self.hold_ranges(name, &service.spec.port_ranges);
    }

    /// Releases the VIPs and ports of `old` that `new` does not keep.
    fn release_replaced_resources(&mut self, name: &Name, old: &Service, new: &Service) {
        for (network, vip) in &old.vips {
            if !new.vips.contains_key(network) {
                self.release_vip(network, *vip);
            }
        }
        for (key, port) in &old.ports {
            if new.ports.get(key) != Some(port) {
                self.release_port(name, port, new.ports.values());
            }
        }
    }

    /// Releases resources that only replaced tasks needed.
    pub(super) fn release_unused(&mut self, index: u64, name: &Name) {
        self.release_addresses(index, name);
        let Some(service) = self.intent.services.get(name) else {
            return;
        };

        let used: BTreeSet<&Name> = service.networks().collect();
        let unused = service.vips.iter().filter(|(network, _)| !used.contains(network));
        let unused: Vec<(Name, Vip)> = unused.map(|(network, vip)| (network.clone(), *vip)).collect();
        for (network, vip) in unused {
            self.release_vip(&network, vip);
            if let Some(service) = self.intent_mut(index).services.get_mut(name) {
                service.vips.remove(&network);
            }
        }
    }

    /// Validates a spec, alone and against the other services.
    fn check_spec(&self, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
        if spec.replicas > ServiceSpec::MAX_REPLICAS {
            return Err(CommandRefusal::invalid(
                format!(
                    "{} replicas exceed {}, the limit for one service",
                    spec.replicas,
                    ServiceSpec::MAX_REPLICAS
                ),
                format!("netctl service scale {name}={}", ServiceSpec::MAX_REPLICAS),
            ));
        }

        let limits = RaisedLimits::of(&self.intent);
        self.check_networks_and_aliases(name, spec, limits.networks)?;
        let key = ObjectKey::Service(name.clone());
        super::annotations::check(&key, &[&spec.annotations])?;
        super::fields::check_size(&key, spec.json())?;
        check_command_and_env(name, spec)?;
        if spec.stop_grace_ms > limits.stop_grace_ms || spec.drain_timeout_ms > MAX_DRAIN_TIMEOUT_MS {
            return Err(CommandRefusal::invalid(
                "a grace or drain time is longer than a day",
                "10s",
            ));
        }

        super::traffic::check(name, &spec.traffic())?;
        super::traffic::check_preference(spec)?;
        super::task::check(name, spec, limits)?;
        super::run_check::check_run(spec, limits)?;
        super::field_check::check(spec, limits.list_entries)?;
        if spec.allow_link_local.contains(&model::link_local::ALIBABA_METADATA) {
            Rules::of(&self.intent).check_alibaba_metadata()?;
        }
        super::egress::check_service(&self.intent, name, spec)?;
        super::moved_addresses::check_service(&self.intent, name, spec)?;
        super::host_access::check(&self.intent, name, spec)?;
        crate::addresses::check_service(&self.intent, name, spec)?;
        self.check_placement(name, &spec.placement)?;
        self.check_job(name, spec)?;
        self.check_references(name, spec)?;
        self.check_ports(name, spec)
    }

    fn check_networks_and_aliases(
        &self,
        name: &Name,
        spec: &ServiceSpec,
        max_networks: usize,
    ) -> Result<(), CommandRefusal> {
        if spec.networks.len() > max_networks {
            return Err(CommandRefusal::invalid(
                format!("a service may be on {max_networks} networks at most"),
                "fewer --network",
            ));
        }
        self.check_networks_of(name, spec)?;

        let mut unique = BTreeSet::new();
        for network in &spec.networks {
            self.network(network)?;
            if !unique.insert(network) {
                return Err(CommandRefusal::invalid(
                    format!("the network {network} is named twice"),
                    format!("--network {network} once"),
                ));
            }
        }

        let literal = &spec.literal_aliases;
        for alias in literal.values().flatten() {
            model::row::Aliases::check_literal(alias)
                .map_err(|e| CommandRefusal::invalid(e.to_string(), "--alias db-1"))?;
        }
        if let Some(network) = spec
            .aliases
            .keys()
            .chain(literal.keys())
            .find(|network| !unique.contains(network))
        {
            return Err(CommandRefusal::invalid(
                format!("{name} has aliases on the network {network}, but is not on it"),
                format!("--network {network}"),
            ));
        }

        Ok(())
    }

    /// Allocates what a service still lacks: all of it, or nothing.
    fn allocate_resources(
        &mut self,
        index: u64,
        name: &Name,
        spec: &ServiceSpec,
        rollout: Option<&Rollout>,
        old: Option<&Service>,
    ) -> Result<ServiceResources, CommandRefusal> {
        let networks = networks_in_use(spec, rollout);
        let addresses = self.allocate_addresses(index, name, spec, rollout, &networks)?;

        let mut allocated = AllocatedForService::default();
        let resources = self
            .allocate_from_pools(name, spec, &networks, &addresses.vips, old, &mut allocated)
            .inspect_err(|_| self.undo_allocations(&allocated))?;

        for ledger in addresses.allocated {
            self.store_ledger(index, ledger);
        }
        Ok(resources)
    }

    /// Allocates the index, the ports, and the VIPs that are not in `ledger_vips`. After a refusal, `allocated` lists
    /// what to give back.
    fn allocate_from_pools(
        &mut self,
        name: &Name,
        spec: &ServiceSpec,
        networks: &BTreeSet<Name>,
        ledger_vips: &BTreeMap<Name, u32>,
        old: Option<&Service>,
        allocated: &mut AllocatedForService,
    ) -> Result<ServiceResources, CommandRefusal> {
        let index = match old {
            Some(old) => old.index,
            None => self.allocate_service_index(allocated)?,
        };

        let mut vips = BTreeMap::new();
        if needs_vips(&self.intent, name, spec) {
            for network in networks {
                let vip = if let Some(offset) = ledger_vips.get(network) {
                    vip_at(self.network(network)?, *offset)
                } else if let Some(vip) = old.and_then(|old| old.vips.get(network)) {
                    *vip
                } else {
                    self.allocate_vip(network, allocated)?
                };
                vips.insert(network.clone(), vip);
            }
        }

        let ports = self.allocate_ports(spec, old, &mut allocated.ports)?;
        Ok(ServiceResources { index, vips, ports })
    }

    fn allocate_service_index(&mut self, allocated: &mut AllocatedForService) -> Result<u32, CommandRefusal> {
        allocated.index = self.indices.take(self.now_ms);
        allocated.index.ok_or_else(|| {
            CommandRefusal::conflict(
                Cause::new("exhausted", "cluster", "self"),
                "all service indices are in use",
                "netctl service ls",
            )
        })
    }

    fn allocate_vip(&mut self, name: &Name, allocated: &mut AllocatedForService) -> Result<Vip, CommandRefusal> {
        let network = self.network(name)?.clone();
        let peers = self.peer_offsets(network.vni);
        let clock = self.quarantine_clock(network.vni);
        let offset = self.nets.get_mut(&network.vni).and_then(|pools| {
            let harmless = pools.vips.take_if(clock, |offset| !peers.contains(&offset));
            harmless.or_else(|| pools.vips.take(clock))
        });
        let Some(offset) = offset else {
            return Err(CommandRefusal::conflict(
                Cause::new("exhausted", "network", name),
                format!(
                    "the network {name} has no free VIP: its {} are in use or quarantined for 10 minutes after use",
                    network.vip_pool() - 1
                ),
                "use a network with a larger --subnet: a sixteenth of it are VIPs",
            ));
        };

        allocated.vips.push((network.vni, offset));
        Ok(vip_at(&network, offset))
    }

    fn undo_allocations(&mut self, allocated: &AllocatedForService) {
        if let Some(index) = allocated.index {
            self.indices.give_back(index);
        }
        for (vni, offset) in &allocated.vips {
            if let Some(pools) = self.nets.get_mut(vni) {
                pools.vips.give_back(*offset);
            }
        }
        self.undo_port_allocations(&allocated.ports);
    }

    fn release_vip(&mut self, network: &Name, vip: Vip) {
        let now = self.now_ms;
        let Some(network) = self.intent.networks.get(network) else {
            return;
        };
        let offset = network.offset(vip.v4);
        let clock = self.quarantine_clock(network.vni);
        if let (Some(offset), Some(pools)) = (offset, self.nets.get_mut(&network.vni)) {
            pools.vips.release_by_clock(offset, now, QUARANTINE_MS, clock);
        }
    }
}

fn check_command_and_env(name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let mut texts = spec.command.iter().chain(spec.env.values()).chain(spec.env.keys());
    if texts.any(|text| text.contains('\0')) {
        return Err(CommandRefusal::invalid(
            "the command or the environment has a NUL character",
            "text without it",
        ));
    }
    if spec.command.first().is_some_and(String::is_empty) {
        return Err(CommandRefusal::invalid(
            "the command is an empty string",
            format!("netctl service create {name} -- COMMAND"),
        ));
    }
    if let Some(key) = spec.env.keys().find(|key| key.is_empty() || key.contains('=')) {
        return Err(CommandRefusal::invalid(
            format!("{key:?} is not a valid name for an environment variable"),
            "--env NAME=VALUE",
        ));
    }
    Ok(())
}

fn vip_at(network: &Network, offset: u32) -> Vip {
    Vip {
        v4: network.v4(offset),
        v6: network.v6(offset),
    }
}

/// Host-mode ports, which other services may be waiting for.
fn host_ports(ports: &BTreeMap<PortKey, PublishedPort>, spec: &ServiceSpec) -> Vec<PortKey> {
    let single = ports.iter().filter(|(_, port)| port.spec.mode == PublishMode::Host);
    let ranges = spec.port_ranges.iter().filter(|range| range.mode == PublishMode::Host);
    single
        .map(|(key, _)| key.clone())
        .chain(ranges.map(model::PortRange::key))
        .collect()
}

/// The service's networks during `rollout`: those in `spec` and those of the tasks being replaced.
fn networks_in_use(spec: &ServiceSpec, rollout: Option<&Rollout>) -> BTreeSet<Name> {
    let pending = rollout.into_iter().flat_map(|rollout| &rollout.pending);
    let all = spec
        .networks
        .iter()
        .chain(pending.flat_map(|group| &group.spec.networks));
    all.cloned().collect()
}

/// The parts of a [`Service`] that the cluster allocates.
struct ServiceResources {
    index: u32,
    vips: BTreeMap<Name, Vip>,
    ports: BTreeMap<PortKey, PublishedPort>,
}

/// Allocations for a command that may still be refused.
#[derive(Default)]
struct AllocatedForService {
    index: Option<u32>,
    vips: Vec<(model::Vni, u32)>,
    ports: AllocatedPorts,
}
