//! The label that keeps published ports on one address. Swarm's specification has no field for that.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use model::{PortSpec, Proto, PublishAddress, ServiceSpec, spec::PortList};

use super::wire::Spec;
use crate::{Error, Result};

/// `127.0.0.1:5432, [2001:db8::1]:53/udp`. An address alone applies to all other ports.
const LABEL: &str = "netd.publish.address";
const STACK_LABEL: &str = "com.docker.stack.namespace";
/// Bounds what the label expands to: every port of three protocols on two addresses.
const MAX_PORTS: usize = 6 << 16;

/// The published number and the protocol, and the target of an automatic port.
type Identity = (u16, Proto, Option<u16>);

fn identity(port: &PortSpec) -> Identity {
    (port.published, port.proto, port.is_auto().then_some(port.target))
}

#[derive(Default)]
struct Addresses {
    by_port: BTreeMap<Identity, BTreeSet<PublishAddress>>,
    others: BTreeSet<PublishAddress>,
}

impl Addresses {
    fn read(spec: &ServiceSpec) -> Result<Addresses> {
        let mut out = Addresses::default();
        let mut count = 0;
        let label = spec.labels.get(LABEL).map_or("", String::as_str);
        for entry in entries(label) {
            if let Some(ip) = lone_address(entry) {
                out.others.insert(PublishAddress::address(ip).map_err(refusal)?);
                count += PortList::of(spec).expanded().count();
            } else {
                for port in entry.parse::<PortList>().map_err(refusal)?.expanded() {
                    if port.on == PublishAddress::All {
                        return Err(refusal(format!("{entry} has no address; write 127.0.0.1:{entry}")));
                    }
                    out.by_port.entry(identity(&port)).or_default().insert(port.on);
                    count += 1;
                }
            }
            if count > MAX_PORTS {
                return Err(refusal(format!(
                    "it names more than {MAX_PORTS} ports; use fewer addresses"
                )));
            }
        }
        Ok(out)
    }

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

fn refusal(why: impl std::fmt::Display) -> Error {
    Error::invalid_argument(format!("the label {LABEL}: {why}"))
}

pub(super) fn check_label(spec: &ServiceSpec) -> Result<()> {
    Addresses::read(spec).map(drop)
}

/// Binds the ports that the label names, and opens those that only the label of `stored` named.
pub(super) fn apply(spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) -> Result<()> {
    let label = spec.labels.get(LABEL);
    let old_label = stored.and_then(|stored| stored.labels.get(LABEL));
    // A service on the host's network publishes nothing.
    if label.or(old_label).is_none() || spec.run().host_network {
        return Ok(());
    }
    let list = PortList::of(spec);
    let wanted = match Addresses::read(spec) {
        // A stored label with a wrong value has never had an effect, and must not block other changes.
        Err(_) if label == old_label && stored.is_some_and(|stored| check_label(stored).is_err()) => return Ok(()),
        wanted => wanted?,
    };
    // With a mistyped number, the real port would be open to everybody.
    if label != old_label || stored.is_none_or(|stored| PortList::of(stored) != list) {
        let published: BTreeSet<Identity> = list.expanded().map(|port| identity(&port)).collect();
        if let Some((number, proto, target)) = wanted.by_port.keys().find(|port| !published.contains(port)) {
            let port = PortSpec::new(*number, target.unwrap_or(*number), *proto);
            return Err(refusal(format!(
                "the service does not publish {port}; correct the label, or publish that port"
            )));
        }
    }
    let before = stored
        .and_then(|stored| Addresses::read(stored).ok())
        .unwrap_or_default();
    let mut ports = Vec::new();
    for port in list.expanded() {
        if !wanted.of(&port).is_empty() {
            ports.extend(wanted.of(&port).iter().map(|on| PortSpec { on: *on, ..port }));
        } else if before.of(&port).contains(&port.on) {
            ports.push(PortSpec {
                on: PublishAddress::All,
                ..port
            });
        } else {
            ports.push(port);
        }
    }
    let mut seen = BTreeSet::new();
    ports.retain(|port| seen.insert(*port));
    PortList::from(ports).store(spec);
    Ok(())
}

/// Gives a stack's service its label back, for the ports that remain. Returns a warning if it did.
///
/// `docker stack deploy` sends neither the file's addresses nor the label that `netctl stack deploy` has made of them.
pub(super) fn keep_in_stack(swarm: &mut Spec, stored: &ServiceSpec) -> Option<String> {
    if swarm.labels.contains_key(LABEL) || !swarm.labels.contains_key(STACK_LABEL) {
        return None;
    }
    let (old_label, before) = (stored.labels.get(LABEL)?, Addresses::read(stored).ok()?);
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
        .filter_map(|port| Some(((port.target, port.proto), before.by_port.get(&identity(&port))?)))
        .collect();
    let mut bound = Vec::new();
    for port in ports {
        let addresses = match known.contains(&identity(&port)) {
            true => before.by_port.get(&identity(&port)),
            false => by_target.get(&(port.target, port.proto)).copied(),
        };
        bound.extend(addresses.into_iter().flatten().map(|on| PortSpec { on: *on, ..port }));
    }
    let label = if BTreeSet::from_iter(bound.iter().map(identity))
        .iter()
        .eq(before.by_port.keys())
    {
        old_label.clone()
    } else {
        let others = entries(old_label).filter(|entry| lone_address(entry).is_some());
        Vec::from_iter(others.map(str::to_owned).chain(PortList::from(bound).texts())).join(",")
    };
    entries(&label).next()?;
    let warning = format!(
        "the service keeps the label {LABEL}={label}, which guards only the ports that it covers; to open those, set that label to \"\""
    );
    swarm.labels.insert(LABEL.into(), label);
    Some(warning)
}

/// A warning if a port has left the label.
pub(super) fn opened(stored: &ServiceSpec, spec: &ServiceSpec) -> Option<String> {
    let before = Addresses::read(stored).ok()?;
    let port = PortList::of(spec)
        .expanded()
        .find(|port| port.on == PublishAddress::All && !before.of(port).is_empty())?;
    Some(format!(
        "the port {port} is now open on all addresses; to undo that, set the label {LABEL}={}",
        stored.labels.get(LABEL)?
    ))
}

pub(super) fn misplaced_label(spec: &ServiceSpec) -> Option<String> {
    let is_misplaced = spec.run().container_labels.contains_key(LABEL);
    is_misplaced.then(|| format!("the label {LABEL} has no effect on a container; move it to deploy.labels"))
}
