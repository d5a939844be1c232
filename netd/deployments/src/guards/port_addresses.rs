//! Implements the label `netd.publish.address`, which binds published ports to certain addresses of the nodes.
//!
//! Swarm publishes every port on all addresses, and has no field to change that. Users rely on the label to keep
//! ports private, so this module refuses or warns wherever a mistake would open a port.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use model::{
    ApiError, Code, PortSpec, Proto, PublishAddress, PublishMode, ServiceSpec, open_databases, spec::PortList,
};
use policy::labels::label_value;

/// Its value is a list such as `127.0.0.1:5432, [2001:db8::1]:53/udp`. An address alone applies to all other ports.
pub const LABEL: &str = "netd.publish.address";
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
    fn read(spec: &ServiceSpec) -> Result<Addresses, ApiError> {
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
    fn check_published(&self, ports: &PortList) -> Result<(), ApiError> {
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

fn label_error(why: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::Invalid, format!("the label {LABEL}: {why}"), "")
}

/// Fails if the label has a wrong value.
pub fn check_label(spec: &ServiceSpec) -> Result<(), ApiError> {
    Addresses::read(spec).map(drop)
}

/// Binds the ports that the label names, and opens those that only the label of `stored` named.
pub fn apply(spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) -> Result<(), ApiError> {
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

/// Binds the open ports that a new or changed label names. Unlike [`apply`], it opens no port, and leaves those that
/// the request has bound itself.
pub fn apply_changed_label(spec: &mut ServiceSpec, stored: &ServiceSpec) -> Result<(), ApiError> {
    if !has_changed_label(spec, stored) {
        return Ok(());
    }
    let wanted = Addresses::read(spec)?;
    let old_addresses = Addresses::read(stored).unwrap_or_default();

    let (free, mut ports): (Vec<_>, Vec<_>) = PortList::of(spec).expanded().partition(|port| {
        let is_free = port.on == PublishAddress::All || old_addresses.of(port).contains(&port.on);
        is_free && !wanted.of(port).is_empty()
    });
    ports.extend(rebind(&free.into(), &wanted, &Addresses::default()).ports);

    // A client that has applied the label already keeps the order of its ports.
    let ports = BTreeSet::from_iter(ports);
    if ports != PortList::of(spec).expanded().collect() {
        PortList::from(Vec::from_iter(ports)).store(spec);
    }
    Ok(())
}

/// Refuses a new or changed label that names an unpublished port, while a published one is open on all addresses.
pub fn check_for_mistyped_port(spec: &ServiceSpec, stored: &ServiceSpec) -> Result<(), ApiError> {
    let ports = PortList::of(spec);
    if has_changed_label(spec, stored) && ports.places().any(|place| place.on == PublishAddress::All) {
        Addresses::read(spec)?.check_published(&ports)?;
    }
    Ok(())
}

/// Returns the databases' ports with a fixed number that `spec` newly opens to everybody, unless a label asks for that.
pub fn new_open_databases(spec: &ServiceSpec, stored: &ServiceSpec) -> Vec<(PortSpec, &'static str)> {
    let opens_all = spec
        .labels
        .get(LABEL)
        .is_some_and(|label| entries(label).next().is_none());
    let is_chosen = opens_all || label_value(spec, "netd.allow-from").is_some();
    let mut open = open_databases::find(spec);
    open.retain(|(port, _)| !is_chosen && !port.is_auto() && !PortList::of(stored).expanded().any(|old| old == *port));
    open
}

/// Refuses the [`new_open_databases`] of a client that may have dropped their addresses.
pub fn refuse_open_databases(spec: &ServiceSpec, stored: &ServiceSpec) -> Result<(), ApiError> {
    let Some((port, database)) = new_open_databases(spec, stored).pop() else {
        return Ok(());
    };
    let message = format!(
        "{port}, the port of {database}, would be open to everybody, since `docker stack deploy` drops a port's address"
    );
    let hint = format!(
        "to keep it private, add to deploy.labels `{LABEL}: 127.0.0.1:{}`\n\
         to open it, add `netd.allow-from: 0.0.0.0/0,::/0`, or your clients' subnets",
        port.published
    );
    Err(ApiError::new(Code::Invalid, message, hint))
}

fn has_changed_label(spec: &ServiceSpec, stored: &ServiceSpec) -> bool {
    spec.labels.contains_key(LABEL) && spec.labels.get(LABEL) != stored.labels.get(LABEL) && !spec.run().host_network
}

/// Returns the ports that have an address which the label has not given them.
pub fn bound_without_label(spec: &ServiceSpec) -> BTreeSet<PortSpec> {
    let labelled = Addresses::read(spec).unwrap_or_default();
    let list = PortList::of(spec);
    let bound = list.expanded().filter(|port| port.on != PublishAddress::All);
    bound.filter(|port| !labelled.of(port).contains(&port.on)).collect()
}

/// Gives `restored`, the result of a rollback from `failed`, a label that describes its ports. Docker's clients apply
/// the label at each update, so an outdated one would bind them anew.
pub(crate) fn relabel(restored: &mut ServiceSpec, failed: &ServiceSpec) {
    let labels = [&*restored, failed].map(|spec| Addresses::read(spec).unwrap_or_default());
    let list = PortList::of(restored);
    let labelled = Vec::from_iter(
        list.expanded()
            .filter(|port| labels.iter().any(|label| label.of(port).contains(&port.on))),
    );

    // The user's own text is preferred, because an address without a port also covers future ports.
    let ports = BTreeSet::from_iter(list.expanded());
    let texts = [&*restored, failed].map(|spec| spec.labels.get(LABEL).cloned());
    let fitting = labels.iter().zip(texts).find(|(label, _)| {
        label.check_published(&list).is_ok()
            && labelled.iter().all(|port| !label.of(port).is_empty())
            && ports == rebind(&list, label, &Addresses::default()).expanded().collect()
    });
    let text = match fitting {
        Some((_, text)) => text,
        None => Some(format_entries(labelled)),
    };
    match text {
        Some(text) => restored.labels.insert(LABEL.to_owned(), text),
        None => restored.labels.remove(LABEL),
    };
}

fn format_entries(mut ports: Vec<PortSpec>) -> String {
    // The label has no syntax for modes.
    for port in &mut ports {
        port.mode = PublishMode::Ingress;
    }
    // Storing joins long runs of ports into ranges.
    let mut joined = ServiceSpec::default();
    PortList::from(ports).store(&mut joined);
    PortList::of(&joined).texts().join(",")
}

/// Returns the label of `stored`, reduced to these `ports`, or `None` if nothing is left of it.
pub fn carry_over_label(ports: &[PortSpec], stored: &ServiceSpec) -> Option<String> {
    let old_label = stored.labels.get(LABEL)?;
    let old_addresses = Addresses::read(stored).ok()?;

    let bound = carry_over_addresses(ports, stored, &old_addresses);
    let bound_ports = BTreeSet::from_iter(bound.iter().map(identity));
    let label = if bound_ports.iter().eq(old_addresses.by_port.keys()) {
        old_label.clone()
    } else {
        let others = entries(old_label).filter(|entry| lone_address(entry).is_some());
        Vec::from_iter(others.map(str::to_owned).chain(PortList::from(bound).texts())).join(",")
    };
    // A label without entries is not worth restoring.
    entries(&label).next()?;
    Some(label)
}

/// Returns those of `ports` that the old label named, each bound to its old addresses.
fn carry_over_addresses(ports: &[PortSpec], stored: &ServiceSpec, old_addresses: &Addresses) -> Vec<PortSpec> {
    let old_ports = PortList::of(stored);
    let known: BTreeSet<Identity> = old_ports.expanded().map(|port| identity(&port)).collect();
    let remaining: BTreeSet<Identity> = ports.iter().map(identity).collect();

    // A port whose published number changes is recognised by its target.
    let by_target: BTreeMap<_, _> = old_ports
        .expanded()
        .filter(|port| !remaining.contains(&identity(port)))
        .filter_map(|port| Some(((port.target, port.proto), old_addresses.by_port.get(&identity(&port))?)))
        .collect();

    let mut bound = Vec::new();
    for &port in ports {
        let addresses = if known.contains(&identity(&port)) {
            old_addresses.by_port.get(&identity(&port))
        } else {
            by_target.get(&(port.target, port.proto)).copied()
        };
        bound.extend(addresses.into_iter().flatten().map(|on| PortSpec { on: *on, ..port }));
    }
    bound
}

/// Returns a warning if the label is set on the containers instead of the service.
pub fn misplaced_label(spec: &ServiceSpec) -> Option<String> {
    let is_misplaced = spec.run().container_labels.contains_key(LABEL);
    is_misplaced.then(|| format!("the label {LABEL} has no effect on a container; move it to deploy.labels"))
}
