//! Commands about services and their published ports.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name, PublishMode, ServiceSpec,
    fields::FieldSet,
    intent::{Network, ObjectKey, PortKey, PublishedPort, Rollout, Service, Vip},
    spec::EndpointMode,
};

use super::{Applied, Cause, CommandRefusal, State, listed, ports::AllocatedPorts, rollouts};
use crate::ipam::REST_MS;

/// Per service.
const MAX_NETWORKS: usize = 16;
/// Longest grace and drain times, ms: a day.
const MAX_WAIT_MS: u64 = 24 * 3600 * 1000;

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

    pub(super) fn remove_service(&mut self, index: u64, name: &Name) -> Result<Applied, CommandRefusal> {
        let old = self.service(name)?.clone();
        self.unplace(index, name);
        self.change(index).services.remove(name);
        self.remember_taken_over(index, name, &old.spec);
        self.avoided.remove(name);
        self.release_addresses(index, name);
        let now = self.now_ms;
        self.indices.release(old.index, now, REST_MS);
        for (net, vip) in &old.vips {
            self.release_vip(net, *vip);
        }
        for port in old.ports.values() {
            self.let_port_go(name, port, std::iter::empty());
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
        if spec.networks.is_empty() {
            let default = self.intent.networks.keys().find(|n| n.as_str() == "default");
            spec.networks.extend(default.cloned());
        }
        // A service that leaves a network loses its aliases there.
        let left =
            |net: &Name| !spec.networks.contains(net) && old.as_ref().is_some_and(|o| o.spec.networks.contains(net));
        spec.aliases.retain(|net, _| !left(net));
        spec.fields.literal_aliases.retain(|net, _| !left(net));
        spec.fields.network_options.retain(|net, _| !left(net));
        match self.intent.fields.cluster.extended_syntax {
            true => self.check(name, &super::extended_syntax::reduced(&spec))?,
            false => self.check(name, &spec)?,
        }
        if let Some(old) = old.as_ref().filter(|o| o.spec == spec) {
            return Ok(Applied::Service { index: old.index });
        }
        let (generation, rollout) = match &old {
            Some(old) if spec.job.is_none() => self.rollout_to(index, name, old, &spec)?,
            _ => (index, None),
        };
        let mut given = AllocatedForService::default();
        let networks: BTreeSet<Name> = networks(&spec, rollout.as_ref());
        let addresses = self.allocate_addresses(index, name, &spec, rollout.as_ref(), &networks)?;
        let (number, vips, ports) = match self.give(&spec, &networks, &addresses.vips, old.as_ref(), &mut given) {
            Ok(got) => got,
            Err(refusal) => {
                self.take_back(&given);
                return Err(refusal);
            }
        };
        for allocated in addresses.allocated {
            self.store_ledger(index, allocated);
        }
        let is_update = old.is_some();
        let previous = old.as_ref().map(|o| rollouts::previous(o, &spec));
        let old_spec = old.as_ref().map(|o| &o.spec);
        let placing = |s: &ServiceSpec| (s.mode, s.replicas, s.has_tasks(), s.limits, s.placement.clone());
        let hosts_change = old
            .as_ref()
            .is_some_and(|o| host_ports(&o.ports, &o.spec) != host_ports(&ports, &spec));
        let rerun = old.is_some() && spec.job.is_some();
        if rerun {
            self.unplace(index, name);
        }
        let fields_change = old_spec.is_some_and(|o| super::field_check::places_otherwise(o, &spec));
        let revised = old
            .as_ref()
            .is_some_and(|old| self.revise_ends(index, name, old, &spec));
        // A service whose tasks all wait for their data has no rollout.
        let mounts_change =
            !self.intent.register().volumes.is_empty() && old_spec.is_some_and(|o| o.run().mounts != spec.run().mounts);
        let replan = rerun
            || mounts_change
            || revised
            || rollout.is_some()
            || hosts_change
            || fields_change
            || old_spec.is_none_or(|o| placing(o) != placing(&spec));
        let reserve = old_spec.map_or(spec.placement.reserve, |o| o.placement.reserve);
        if let Some(old) = &old {
            for (net, vip) in old.vips.iter().filter(|(n, _)| !vips.contains_key(*n)) {
                self.release_vip(net, *vip);
            }
            for (_, port) in old.ports.iter().filter(|(k, p)| ports.get(*k) != Some(p)) {
                self.let_port_go(name, port, ports.values());
            }
        }
        for port in ports.values() {
            self.hold_port(name, &port.spec);
        }
        self.hold_ranges(name, &spec.fields.port_ranges);
        if !is_update {
            self.drop_inherited_unnamed(index, name, &spec);
        }
        let service = Service {
            index: number,
            spec,
            vips,
            ports,
            generation,
            changed: index,
            previous: previous.map(Box::new),
            rollout,
            problem: old.and_then(|o| o.problem),
        };
        self.weigh(name, reserve, service.spec.placement.reserve);
        self.change(index).services.insert(name.clone(), service);
        if is_update {
            self.release_addresses(index, name);
        }
        if replan {
            let tasks = |s: &State| -> u64 {
                let placed = s.intent.placements.get(name);
                placed.map_or(0, |p| p.values().map(|slots| u64::from(slots.len())).sum())
            };
            let before = tasks(self);
            self.place_all(index, [name.clone()]);
            if rerun
                || hosts_change
                || fields_change
                || tasks(self) < before
                || reserve != self.service(name)?.spec.placement.reserve
            {
                self.place_missing(index);
            }
        }
        Ok(Applied::Service { index: number })
    }

    /// Releases resources that only replaced tasks needed.
    pub(super) fn release_unused(&mut self, index: u64, name: &Name) {
        self.release_addresses(index, name);
        let Some(service) = self.intent.services.get(name) else {
            return;
        };
        let used: BTreeSet<&Name> = service.networks().collect();
        let gone = service.vips.iter().filter(|(n, _)| !used.contains(n));
        let gone: Vec<(Name, Vip)> = gone.map(|(n, v)| (n.clone(), *v)).collect();
        for (net, vip) in gone {
            self.release_vip(&net, vip);
            if let Some(s) = self.change(index).services.get_mut(name) {
                s.vips.remove(&net);
            }
        }
    }

    /// Validates a spec, alone and against the other services.
    fn check(&self, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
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
        if spec.networks.len() > MAX_NETWORKS {
            return Err(CommandRefusal::invalid(
                format!("a service may be on {MAX_NETWORKS} networks at most"),
                "fewer --network",
            ));
        }
        self.check_networks_of(name, spec)?;
        let mut seen = BTreeSet::new();
        for net in &spec.networks {
            self.network(net)?;
            if !seen.insert(net) {
                return Err(CommandRefusal::invalid(
                    format!("the network {net} is named twice"),
                    format!("--network {net} once"),
                ));
            }
        }
        let literal = &spec.fields.literal_aliases;
        for alias in literal.values().flatten() {
            model::row::Aliases::check_literal(alias)
                .map_err(|e| CommandRefusal::invalid(e.to_string(), "--alias db-1"))?;
        }
        if let Some(net) = spec
            .aliases
            .keys()
            .chain(literal.keys())
            .find(|net| !seen.contains(net))
        {
            return Err(CommandRefusal::invalid(
                format!("{name} has aliases on the network {net}, but is not on it"),
                format!("--network {net}"),
            ));
        }
        let key = ObjectKey::Service(name.clone());
        super::annotations::check(&key, &[&spec.annotations])?;
        super::fields::check_size(&key, spec.fields.json())?;
        let text = spec.command.iter().chain(spec.env.values());
        if text.chain(spec.env.keys()).any(|s| s.contains('\0')) {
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
        if let Some(key) = spec.env.keys().find(|k| k.is_empty() || k.contains('=')) {
            return Err(CommandRefusal::invalid(
                format!("{key:?} is not a valid name for an environment variable"),
                "--env NAME=VALUE",
            ));
        }
        if spec.stop_grace_ms > MAX_WAIT_MS || spec.drain_timeout_ms > MAX_WAIT_MS {
            return Err(CommandRefusal::invalid(
                "a grace or drain time is longer than a day",
                "10s",
            ));
        }
        super::traffic::check(name, &spec.traffic)?;
        super::traffic::check_preference(spec)?;
        super::task::check(name, spec)?;
        super::run_check::check_run(spec)?;
        super::field_check::check(spec)?;
        super::host_access::check(&self.intent, name, spec)?;
        crate::addresses::check_service(&self.intent, name, spec)?;
        self.check_placement(name, &spec.placement)?;
        self.check_job(name, spec)?;
        self.check_references(name, spec)?;
        self.check_ports(name, spec)
    }

    /// Allocates what a service still lacks. After a refusal, `given` lists what to release.
    #[allow(clippy::type_complexity, reason = "the three parts of a service, used once")]
    fn give(
        &mut self,
        spec: &ServiceSpec,
        networks: &BTreeSet<Name>,
        from_ledgers: &BTreeMap<Name, u32>,
        old: Option<&Service>,
        given: &mut AllocatedForService,
    ) -> Result<(u32, BTreeMap<Name, Vip>, BTreeMap<String, PublishedPort>), CommandRefusal> {
        let now = self.now_ms;
        let number = match old {
            Some(old) => old.index,
            None => {
                let n = self.indices.take(now).ok_or_else(|| {
                    CommandRefusal::conflict(
                        Cause::new("exhausted", "cluster", "self"),
                        "all service indices are in use",
                        "netctl service ls",
                    )
                })?;
                given.index = Some(n);
                n
            }
        };
        let mut vips = BTreeMap::new();
        for name in networks {
            if spec.endpoint_mode == EndpointMode::Dnsrr {
                break;
            }
            if let Some(vip) = old
                .and_then(|o| o.vips.get(name))
                .filter(|_| !from_ledgers.contains_key(name))
            {
                vips.insert(name.clone(), *vip);
                continue;
            }
            let network = self.network(name)?.clone();
            if let Some(offset) = from_ledgers.get(name) {
                vips.insert(name.clone(), vip_at(&network, *offset));
                continue;
            }
            let pool = self.nets.get_mut(&network.vni).map(|n| &mut n.vips);
            let Some(offset) = pool.and_then(|p| p.take(now)) else {
                return Err(CommandRefusal::conflict(
                    Cause::new("exhausted", "network", name),
                    format!(
                        "the network {name} has no free VIP: its {} are in use or quarantined for 10 minutes after use",
                        network.vip_pool() - 1
                    ),
                    "use a network with a larger --subnet: a sixteenth of it are VIPs",
                ));
            };
            given.vips.push((network.vni, offset));
            vips.insert(name.clone(), vip_at(&network, offset));
        }
        let ports = self.give_ports(spec, old, &mut given.ports)?;
        Ok((number, vips, ports))
    }

    fn take_back(&mut self, given: &AllocatedForService) {
        if let Some(n) = given.index {
            self.indices.give_back(n);
        }
        for (vni, offset) in &given.vips {
            if let Some(net) = self.nets.get_mut(vni) {
                net.vips.give_back(*offset);
            }
        }
        self.take_ports_back(&given.ports);
    }

    fn release_vip(&mut self, network: &Name, vip: Vip) {
        let now = self.now_ms;
        let Some(network) = self.intent.networks.get(network) else {
            return;
        };
        let offset = network.offset(vip.v4);
        if let (Some(offset), Some(net)) = (offset, self.nets.get_mut(&network.vni)) {
            net.vips.release(offset, now, REST_MS);
        }
    }
}

fn vip_at(network: &Network, offset: u32) -> Vip {
    Vip {
        v4: network.v4(offset),
        v6: network.v6(offset),
    }
}

/// Host-mode ports, which other services may be waiting for.
fn host_ports(ports: &BTreeMap<PortKey, PublishedPort>, spec: &ServiceSpec) -> Vec<PortKey> {
    let held = ports.iter().filter(|(_, p)| p.spec.mode == PublishMode::Host);
    let ranges = spec
        .fields
        .port_ranges
        .iter()
        .filter(|range| range.mode == PublishMode::Host);
    held.map(|(key, _)| key.clone())
        .chain(ranges.map(model::PortRange::key))
        .collect()
}

/// The service's networks during `rollout`: those in `spec` and those of the tasks being replaced.
fn networks(spec: &ServiceSpec, rollout: Option<&Rollout>) -> BTreeSet<Name> {
    let was = rollout.into_iter().flat_map(|r| &r.pending);
    let all = spec.networks.iter().chain(was.flat_map(|p| &p.spec.networks));
    all.cloned().collect()
}

/// Allocations for a command that may still be refused.
#[derive(Default)]
struct AllocatedForService {
    index: Option<u32>,
    vips: Vec<(model::Vni, u32)>,
    ports: AllocatedPorts,
}
