//! Published ports: ownership, conflicts and automatic allocation.
//!
//! A port is published either through the routing *mesh*, on every node, or in *host mode*, on the nodes of its tasks.
//! Each gets a firewall *mark* that identifies it in the data path. For `auto:80`, netd chooses the published number.
//! Two ports *meet* if they share a number, a protocol and an address.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name, PortRange, PortSpec, Proto, PublishMode, ServiceSpec,
    intent::{PortKey, PublishedPort, Service},
    reasons::hints,
    spec::{EndpointMode, Order, PortList},
};
use netd_util::shell::Word;

use super::{Applied, Cause, CommandRefusal, State, listed};
use crate::ipam::QUARANTINE_MS;

/// The maximum number of single ports that one service publishes.
const MAX_PORTS: usize = PortList::MAX_PORTS;

/// The services that publish each port number and protocol. Derived from the services.
pub(super) type PortHolders = BTreeMap<(u16, Proto), BTreeSet<(PortSpec, Name)>>;

/// Whether these ports of two services conflict. Placement keeps host-mode ports apart, so they do not conflict with
/// each other.
fn ports_conflict(a: &PortSpec, b: &PortSpec) -> bool {
    let both_in_host_mode = a.mode == PublishMode::Host && b.mode == PublishMode::Host;
    a.meets(b) && !both_in_host_mode
}

impl State {
    /// Adds a published port to a service. Succeeds without a change if the service has it already.
    pub(super) fn publish(&mut self, index: u64, name: &Name, port: PortSpec) -> Result<Applied, CommandRefusal> {
        let old = self.service(name)?.clone();
        if let Some(existing) = old.ports.values().find(|published| published.asked() == port) {
            return Ok(Applied::Published(existing.spec));
        }
        if old.spec.port_ranges.iter().any(|range| range.includes(&port)) {
            return Ok(Applied::Published(port));
        }
        if let Some(existing) = old.ports.values().find(|published| published.spec.meets(&port)) {
            return Err(CommandRefusal::conflict(
                Cause::new("port_held", "port", port.key()),
                format!("{name} publishes {} already", existing.spec),
                format!("netctl service unpublish {name} {}", Word(&existing.spec)),
            ));
        }

        let mut spec = old.spec.clone();
        spec.publish.push(port);
        self.put_service(index, name, spec, Some(old))?;
        let added = self
            .service(name)?
            .ports
            .values()
            .find(|published| published.asked() == port);
        Ok(added.map_or(Applied::Done, |published| Applied::Published(published.spec)))
    }

    /// Removes a published port from a service, or cuts it out of one of its ranges.
    pub(super) fn unpublish(&mut self, index: u64, name: &Name, port: PortSpec) -> Result<Applied, CommandRefusal> {
        let old = self.service(name)?.clone();
        let mut spec = old.spec.clone();

        // `80` alone means the published port, whatever its target and mode.
        let by_number = port.target == port.published;
        let existing = old.ports.values().find(|published| {
            published.asked() == port || published.spec == port || (by_number && published.spec.key() == port.key())
        });
        let removed = if let Some(existing) = existing {
            spec.publish.retain(|requested| *requested != existing.asked());
            existing.spec
        } else {
            let mut remaining = PortList::of(&old.spec);
            let was_in_range = by_number && !port.is_auto() && remaining.remove(&PortRange::of(&port)) > 0;
            if !was_in_range {
                return Err(self.not_published(name, &old, &remaining, port));
            }
            remaining.store(&mut spec);
            port
        };

        self.put_service(index, name, spec, Some(old))?;
        Ok(Applied::Published(removed))
    }

    /// The refusal for a port that a service does not publish. It names the service that does, if there is one.
    fn not_published(&self, name: &Name, service: &Service, list: &PortList, port: PortSpec) -> CommandRefusal {
        for (other, other_service) in &self.intent.services {
            let mut ports = other_service.ports.values();
            if other != name && ports.any(|published| published.asked() == port || published.spec.key() == port.key()) {
                return CommandRefusal::not_found(
                    format!("{name} does not publish {port}; {other} does"),
                    format!("netctl service unpublish {other} {port}"),
                );
            }
        }

        let single = service.ports.values().map(|published| published.spec.to_string());
        let ports = single.chain(list.ranges.iter().map(PortRange::to_string)).collect();
        CommandRefusal::not_found(
            format!("{name} does not publish {port}; it publishes: {}", listed(ports)),
            format!("netctl service inspect {name}"),
        )
    }

    /// Records which ports of the automatic range the hosts already use.
    pub(super) fn record_busy_ports(&mut self, ports: &[u16]) -> Result<Applied, CommandRefusal> {
        let busy: BTreeSet<u16> = ports
            .iter()
            .copied()
            .filter(|port| PortSpec::AUTO.contains(port))
            .collect();
        if busy == self.busy {
            return Ok(Applied::Unchanged);
        }
        self.busy = busy;
        Ok(Applied::Done)
    }

    /// Whether a service holds a published port, or a part of it.
    pub fn is_published(&self, port: &PortSpec) -> bool {
        self.holders_of(PortRange::of(port)).next().is_some()
    }

    /// Adds a port to the index of holders.
    pub(super) fn hold_port(&mut self, name: &Name, port: &PortSpec) {
        let holders = self.ports.entry((port.published, port.proto)).or_default();
        holders.insert((*port, name.clone()));
    }

    /// Releases a port, and its mark unless one of `others` now uses it.
    pub(super) fn release_port<'p>(
        &mut self,
        name: &Name,
        port: &PublishedPort,
        mut others: impl Iterator<Item = &'p PublishedPort>,
    ) {
        let spec = port.spec;
        let now = self.now_ms;
        if let Some(holders) = self.ports.get_mut(&(spec.published, spec.proto)) {
            holders.remove(&(spec, name.clone()));
            if holders.is_empty() {
                self.ports.remove(&(spec.published, spec.proto));
            }
        }

        if others.all(|other| other.mark != port.mark) {
            self.marks.release(port.mark, now, QUARANTINE_MS);
        }
        if port.auto {
            self.autos.release(u32::from(spec.published), now, QUARANTINE_MS);
        }
    }

    /// Validates a spec's ports, against each other and against those of other services.
    pub(super) fn check_ports(&self, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
        if spec.publish.len() > MAX_PORTS {
            return Err(CommandRefusal::invalid(
                format!("a service may publish {MAX_PORTS} ports at most"),
                "use fewer --publish, or ranges",
            ));
        }

        for (position, port) in spec.publish.iter().enumerate() {
            if port.target == 0 {
                return Err(CommandRefusal::invalid(
                    format!("{port} has an invalid port: the range is 1 to 65535"),
                    "80, 80:8080, 53/udp or auto:80",
                ));
            }
            let (before, _) = spec.publish.split_at(position);
            for other in before {
                check_compatible(name, other, port)?;
            }
            self.check_port(name, port)?;
            check_mode(name, spec, port, port.mode)?;
        }

        for range in &spec.port_ranges {
            check_mode(name, spec, range, range.mode)?;
        }
        self.check_ranges(name, spec)
    }

    /// Refuses a port that conflicts with another service's.
    fn check_port(&self, name: &Name, port: &PortSpec) -> Result<(), CommandRefusal> {
        if port.is_auto() {
            return Ok(());
        }

        let holders = self.ports.get(&(port.published, port.proto));
        let mut others = holders.into_iter().flatten().filter(|(_, holder)| holder != name);
        let Some((held, other)) = others.find(|(held, _)| ports_conflict(held, port)) else {
            return self.check_range_free(name, PortRange::of(port));
        };

        let also = if held == port || held.key() == port.key() {
            String::new()
        } else {
            format!(" (as {held})")
        };
        let instead = PortSpec {
            published: suggest_port(port.published),
            ..*port
        };
        Err(CommandRefusal::conflict(
            Cause::new("port_held", "port", port.key()),
            format!("the port {} is published by the service {other}{also}", port.key()),
            format!(
                "{}\nnetctl service unpublish {other} {held}",
                hints::encode_substitution(&instead, &port),
                held = Word(&held)
            ),
        ))
    }

    /// Allocates published ports and their marks. Keeps those of `old`, including automatically chosen numbers.
    pub(super) fn allocate_ports(
        &mut self,
        spec: &ServiceSpec,
        old: Option<&Service>,
        allocated: &mut AllocatedPorts,
    ) -> Result<BTreeMap<PortKey, PublishedPort>, CommandRefusal> {
        let mut ports: BTreeMap<PortKey, PublishedPort> = BTreeMap::new();

        // Earlier automatic choices come first: a newly requested number must not collide with them.
        let mut requested: Vec<&PortSpec> = spec.publish.iter().collect();
        requested.sort_by_key(|port| !port.is_auto());
        for port in requested {
            let published = match old.and_then(|old| reuse_port(old, port)) {
                Some(published) => published,
                None => self.allocate_port(spec, port, allocated)?,
            };
            check_allocated(spec, port, &published, &ports)?;
            ports.insert(published.spec.key(), published);
        }
        Ok(ports)
    }

    /// Allocates a mark for a new port and, if it is automatic, its number.
    fn allocate_port(
        &mut self,
        spec: &ServiceSpec,
        asked: &PortSpec,
        allocated: &mut AllocatedPorts,
    ) -> Result<PublishedPort, CommandRefusal> {
        let now = self.now_ms;
        let mark = self.marks.take(now).ok_or_else(|| {
            CommandRefusal::conflict(
                Cause::new("exhausted", "cluster", "self"),
                "all marks of published ports are in use",
                "netctl service ls",
            )
        })?;
        allocated.marks.push(mark);

        let mut port = *asked;
        if asked.is_auto() {
            let number = self
                .take_auto_port(spec, asked.proto)
                .ok_or_else(|| auto_ports_exhausted(asked))?;
            allocated.autos.push(u32::from(number));
            port.published = number;
        }
        Ok(PublishedPort {
            spec: port,
            auto: asked.is_auto(),
            mark,
        })
    }

    /// Takes a number that no host uses and no service publishes, including the one of `spec`.
    fn take_auto_port(&mut self, spec: &ServiceSpec, proto: Proto) -> Option<u16> {
        let ranges = self.held_ranges().map(|(_, range)| range);
        let ranges = Vec::from_iter(ranges.chain(spec.port_ranges.iter().copied()));

        let number = self.autos.take_if(self.now_ms, |number| {
            let Ok(number) = u16::try_from(number) else {
                return false;
            };
            // A single port blocks its number for all protocols, a range only for its own. Logs record no chosen
            // number, so they replay alike only while this rule stays.
            let is_published = [Proto::Tcp, Proto::Udp, Proto::Sctp]
                .into_iter()
                .any(|proto| self.ports.contains_key(&(number, proto)));
            let is_requested = spec.publish.iter().any(|port| port.published == number);
            let is_in_range = ranges.iter().any(|range| range.has(proto, number));
            let is_taken = self.busy.contains(&number) || is_published || is_requested || is_in_range;
            !is_taken
        })?;
        u16::try_from(number).ok()
    }

    pub(super) fn undo_port_allocations(&mut self, allocated: &AllocatedPorts) {
        for number in &allocated.marks {
            self.marks.give_back(*number);
        }
        for number in &allocated.autos {
            self.autos.give_back(*number);
        }
    }
}

/// Ports and marks allocated for a command that may still be refused.
#[derive(Default)]
pub(super) struct AllocatedPorts {
    marks: Vec<u32>,
    autos: Vec<u32>,
}

/// Picks another number for a hint, as 8080 for 80. It may be taken too.
fn suggest_port(taken: u16) -> u16 {
    if taken < 57_000 { taken + 8000 } else { 8080 }
}

fn auto_ports_exhausted(asked: &PortSpec) -> CommandRefusal {
    let (first, last) = PortSpec::AUTO.into_inner();
    let minutes = QUARANTINE_MS / 60_000;
    CommandRefusal::conflict(
        Cause::new("exhausted", "port", asked),
        format!(
            "no port of {first} to {last} is free: all are published, quarantined for {minutes} minutes after \
             use, or are in use on a node"
        ),
        format!(
            "a number of your own, such as 8080:{}, or unpublish what is not used",
            asked.target
        ),
    )
}

/// Finds the allocation of `old` that `port` can keep.
fn reuse_port(old: &Service, port: &PortSpec) -> Option<PublishedPort> {
    if let Some(unchanged) = old.ports.values().find(|published| published.asked() == *port) {
        return Some(*unchanged);
    }

    // Keep the mark if only the target changes. A new mark would drop the old one's rules and established connections.
    let retargeted = old
        .ports
        .values()
        .find(|published| !published.auto && published.spec.same_place(port))?;
    Some(PublishedPort {
        spec: *port,
        ..*retargeted
    })
}

/// Checks the number that `port` has got against the service's ranges and its `earlier` ports.
fn check_allocated(
    spec: &ServiceSpec,
    port: &PortSpec,
    published: &PublishedPort,
    earlier: &BTreeMap<PortKey, PublishedPort>,
) -> Result<(), CommandRefusal> {
    if let Some(other) = earlier.values().find(|other| other.spec.meets(&published.spec)) {
        return Err(CommandRefusal::conflict(
            Cause::new("port_held", "port", published.spec.key()),
            format!(
                "the port {} was given to {} of this service",
                published.spec,
                other.asked()
            ),
            "use another published port",
        ));
    }

    let single = PortRange::of(&published.spec);
    if let Some(range) = spec.port_ranges.iter().find(|range| range.meets(&single)) {
        return Err(CommandRefusal::conflict(
            Cause::new("port_held", "port", single.key()),
            format!(
                "{range} has the port {}, which was given to {port} of this service",
                single.key()
            ),
            format!("unpublish {port} first; it gets another number when you publish it again"),
        ));
    }
    Ok(())
}

/// Checks that one service may publish both ports.
fn check_compatible(name: &Name, a: &PortSpec, b: &PortSpec) -> Result<(), CommandRefusal> {
    if a == b || (!a.is_auto() && a.meets(b)) {
        return Err(CommandRefusal::invalid(
            format!("the port {} is published twice", b.key()),
            "each published port once",
        ));
    }

    // The backend's node learns the published port, not the address (docs/design/contracts.md, "On the wire").
    let both_in_mesh = a.mode == PublishMode::Ingress && b.mode == PublishMode::Ingress;
    let same_number = !a.is_auto() && a.published == b.published && a.proto == b.proto;
    if both_in_mesh && same_number && a.target != b.target {
        return Err(CommandRefusal::invalid(
            format!("{a} and {b} of {name} lead to two ports of its tasks: a published port can have only one target"),
            "two published ports, or two services",
        ));
    }
    Ok(())
}

/// Checks that the port's mode fits the service.
fn check_mode(
    name: &Name,
    spec: &ServiceSpec,
    port: &dyn std::fmt::Display,
    mode: PublishMode,
) -> Result<(), CommandRefusal> {
    let starts_first = spec.update.order == Order::StartFirst || spec.rollback.order == Order::StartFirst;
    match mode {
        PublishMode::Ingress if spec.endpoint_mode == EndpointMode::Dnsrr => Err(CommandRefusal::invalid(
            format!(
                "{port} of {name} cannot be published by the mesh: with the endpoint mode dnsrr it has no virtual \
                 address, and its clients choose among its tasks themselves"
            ),
            format!("{port},mode=host, or --endpoint-mode vip"),
        )),
        // A replicated service can start the replacement on a free node. Old logs hold refusals of that, so it is
        // allowed only together with `move_order`, which they lack.
        PublishMode::Host if spec.move_order.is_some() && spec.mode == model::spec::Mode::Replicated => Ok(()),
        PublishMode::Host if starts_first => Err(CommandRefusal::invalid(
            format!(
                "{port} of {name} is published on the node of each task, where only one task can hold it: a replacement \
                     cannot start beside it"
            ),
            "--update-order stop-first and --rollback-order stop-first, or a port of the mesh (mode=ingress)",
        )),
        _ => Ok(()),
    }
}
