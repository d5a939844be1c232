//! Implements the label `netd.publish.address`, which binds published ports to certain addresses of the nodes.
//!
//! Swarm publishes every port on all addresses, and has no field to change that. Users rely on the label to keep
//! ports private, so this module refuses or warns wherever a mistake would open a port.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use model::{PortSpec, Proto, PublishAddress, STACK_LABEL, ServiceSpec, spec::PortList};

use super::wire::Spec;
use crate::{Error, Result};

/// Its value is a list such as `127.0.0.1:5432, [2001:db8::1]:53/udp`. An address alone applies to all other ports.
const LABEL: &str = "netd.publish.address";
/// Bounds what the label expands to: every port of three protocols on two addresses.
const MAX_PORTS: usize = 65_536 * 3 * 2;

/// Identifies a published port regardless of its address.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    published: u16,
    proto: Proto,
    /// The target of a port whose published number is chosen automatically.
    auto_target: Option<u16>,
}

fn identity(port: &PortSpec) -> Identity {
    Identity {
        published: port.published,
        proto: port.proto,
        auto_target: port.is_auto().then_some(port.target),
    }
}

/// The parsed label.
#[derive(Default)]
struct Addresses {
    by_port: BTreeMap<Identity, BTreeSet<PublishAddress>>,
    /// The addresses of the ports that are not in `by_port`.
    others: BTreeSet<PublishAddress>,
}

impl Addresses {
    fn read(spec: &ServiceSpec) -> Result<Addresses> {
        let mut addresses = Addresses::default();
        let mut count = 0;
        let label = spec.labels.get(LABEL).map_or("", String::as_str);
        for entry in entries(label) {
            if let Some(ip) = lone_address(entry) {
                addresses
                    .others
                    .insert(PublishAddress::address(ip).map_err(label_error)?);
                count += PortList::of(spec).expanded().count();
            } else {
                for port in entry.parse::<PortList>().map_err(label_error)?.expanded() {
                    if port.on == PublishAddress::All {
                        return Err(label_error(format!("{entry} has no address; write 127.0.0.1:{entry}")));
                    }
                    addresses.by_port.entry(identity(&port)).or_default().insert(port.on);
                    count += 1;
                }
            }
            if count > MAX_PORTS {
                return Err(label_error(format!(
                    "it names more than {MAX_PORTS} ports; use fewer addresses"
                )));
            }
        }
        Ok(addresses)
    }

    /// Refuses an entry for a port that is not in `ports`. With a mistyped number, the real port would stay open.
    fn check_published(&self, ports: &PortList) -> Result<()> {
        let published: BTreeSet<Identity> = ports.expanded().map(|port| identity(&port)).collect();
        let Some(missing) = self.by_port.keys().find(|port| !published.contains(port)) else {
            return Ok(());
        };

        let target = missing.auto_target.unwrap_or(missing.published);
        let port = PortSpec::new(missing.published, target, missing.proto);
        Err(label_error(format!(
            "the service does not publish {port}; correct the label, or publish that port"
        )))
    }

    /// Returns the addresses for `port`. The set is empty if the label does not cover it.
    fn of(&self, port: &PortSpec) -> &BTreeSet<PublishAddress> {
        self.by_port.get(&identity(port)).unwrap_or(&self.others)
    }
}

fn entries(label: &str) -> impl Iterator<Item = &str> {
    let entries = label.split(|c: char| c.is_whitespace() || ",\"'".contains(c));
    entries.filter(|entry| !entry.is_empty())
}

fn lone_address(entry: &str) -> Option<IpAddr> {
    entry.trim_matches(['[', ']']).parse().ok()
}

fn label_error(why: impl std::fmt::Display) -> Error {
    Error::invalid_argument(format!("the label {LABEL}: {why}"))
}

pub(super) fn check_label(spec: &ServiceSpec) -> Result<()> {
    Addresses::read(spec).map(drop)
}

/// Binds the ports that the label names, and opens those that only the label of `stored` named.
pub(super) fn apply(spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) -> Result<()> {
    let label = spec.labels.get(LABEL);
    let old_label = stored.and_then(|stored| stored.labels.get(LABEL));
    let is_unlabelled = label.is_none() && old_label.is_none();
    // A service on the host's network publishes nothing.
    if is_unlabelled || spec.run().host_network {
        return Ok(());
    }

    let list = PortList::of(spec);
    let wanted = match Addresses::read(spec) {
        // A stored label with a wrong value has never had an effect, and must not block other changes.
        Err(_) if label == old_label && stored.is_some_and(|stored| check_label(stored).is_err()) => return Ok(()),
        wanted => wanted?,
    };
    let is_changed = label != old_label || stored.is_none_or(|stored| PortList::of(stored) != list);
    if is_changed {
        wanted.check_published(&list)?;
    }

    // An invalid old label has bound no port.
    let old_addresses = stored
        .and_then(|stored| Addresses::read(stored).ok())
        .unwrap_or_default();
    rebind(&list, &wanted, &old_addresses).store(spec);
    Ok(())
}

/// Binds each port to its `wanted` addresses. Without any, it opens if the old label had bound it, and otherwise stays
/// as it is, since netctl may have bound it.
fn rebind(list: &PortList, wanted: &Addresses, old_addresses: &Addresses) -> PortList {
    let mut ports = Vec::new();
    for port in list.expanded() {
        if !wanted.of(&port).is_empty() {
            ports.extend(wanted.of(&port).iter().map(|on| PortSpec { on: *on, ..port }));
        } else if old_addresses.of(&port).contains(&port.on) {
            ports.push(PortSpec {
                on: PublishAddress::All,
                ..port
            });
        } else {
            ports.push(port);
        }
    }

    // A port that had several addresses was listed once for each.
    let mut distinct = BTreeSet::new();
    ports.retain(|port| distinct.insert(*port));
    PortList::from(ports)
}

/// Restores the label in an update of a stack's service, for the ports that remain. Returns a warning if it did.
///
/// `docker stack deploy` sends neither the file's addresses nor the label that `netctl stack deploy` has made of them.
pub(super) fn keep_in_stack(swarm: &mut Spec, stored: &ServiceSpec) -> Option<String> {
    if swarm.labels.contains_key(LABEL) || !swarm.labels.contains_key(STACK_LABEL) {
        return None;
    }
    let old_label = stored.labels.get(LABEL)?;
    let old_addresses = Addresses::read(stored).ok()?;

    let bound = carry_over_addresses(swarm, stored, &old_addresses);
    let bound_ports = BTreeSet::from_iter(bound.iter().map(identity));
    let label = if bound_ports.iter().eq(old_addresses.by_port.keys()) {
        old_label.clone()
    } else {
        let others = entries(old_label).filter(|entry| lone_address(entry).is_some());
        Vec::from_iter(others.map(str::to_owned).chain(PortList::from(bound).texts())).join(",")
    };
    // A label without entries is not worth restoring.
    entries(&label).next()?;

    let warning = format!(
        "the service keeps the label {LABEL}={label}, which guards only the ports that it covers; to open those, set that label to \"\""
    );
    swarm.labels.insert(LABEL.into(), label);
    Some(warning)
}

/// Returns the ports of `swarm` that the old label named, each bound to its old addresses.
fn carry_over_addresses(swarm: &Spec, stored: &ServiceSpec, old_addresses: &Addresses) -> Vec<PortSpec> {
    let old_ports = PortList::of(stored);
    let known: BTreeSet<Identity> = old_ports.expanded().map(|port| identity(&port)).collect();
    let ports = swarm.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let ports = Vec::from_iter(ports.map(|port| {
        let proto = port.protocol.parse().unwrap_or(Proto::Tcp);
        PortSpec::new(port.published_port, port.target_port, proto)
    }));
    let remaining: BTreeSet<Identity> = ports.iter().map(identity).collect();

    // A port whose published number changes is recognised by its target.
    let by_target: BTreeMap<_, _> = old_ports
        .expanded()
        .filter(|port| !remaining.contains(&identity(port)))
        .filter_map(|port| Some(((port.target, port.proto), old_addresses.by_port.get(&identity(&port))?)))
        .collect();

    let mut bound = Vec::new();
    for port in ports {
        let addresses = if known.contains(&identity(&port)) {
            old_addresses.by_port.get(&identity(&port))
        } else {
            by_target.get(&(port.target, port.proto)).copied()
        };
        bound.extend(addresses.into_iter().flatten().map(|on| PortSpec { on: *on, ..port }));
    }
    bound
}

/// Returns a warning if a port that the stored label covered is open on all addresses in `spec`.
pub(super) fn opened_port_warning(stored: &ServiceSpec, spec: &ServiceSpec) -> Option<String> {
    let old_addresses = Addresses::read(stored).ok()?;
    let port = PortList::of(spec)
        .expanded()
        .find(|port| port.on == PublishAddress::All && !old_addresses.of(port).is_empty())?;
    Some(format!(
        "the port {port} is now open on all addresses; to undo that, set the label {LABEL}={}",
        stored.labels.get(LABEL)?
    ))
}

/// Returns a warning if the label is set on the containers instead of the service.
pub(super) fn misplaced_label(spec: &ServiceSpec) -> Option<String> {
    let is_misplaced = spec.run().container_labels.contains_key(LABEL);
    is_misplaced.then(|| format!("the label {LABEL} has no effect on a container; move it to deploy.labels"))
}
