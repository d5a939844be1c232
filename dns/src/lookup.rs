//! Looks a name up, and decides whether it belongs to the cluster.
//!
//! A service `web` has these names, each also with a network as a suffix, as in `web.shop`:
//!
//! | name | resolves to |
//! |---|---|
//! | `web` | the service's virtual address (VIP) |
//! | `tasks.web` | all its tasks |
//! | `1.web` | the task in slot 1 |
//! | `_http._tcp.web` | a published port, as an SRV record |
//!
//! Services and single endpoints may also have *aliases*. A name belongs to the cluster only if a network of the
//! client's [`View`] has it. For that client, the names of all other networks are outside names like any others.

use std::{
    borrow::Cow,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{Proto, Vni};

use crate::{
    name_buffer::NameBuffer,
    ports,
    table::{Addresses, Form, NameTable, Pointer, ServiceNames, View},
    wire::{MAX_LABELS, QName, rtype},
};

/// What a name stands for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LookupResult<'t> {
    /// Not a cluster name: forward the query.
    Foreign,
    /// A single label that no service or alias of the view has. Upstream servers may know such a host.
    UnknownHost {
        /// Whether a network of the view has this name, which then exists even without records.
        is_network: bool,
    },
    /// The name does not exist.
    NxDomain,
    /// The name exists but has no records: a network's name, or part of a reverse name.
    NoData,
    /// A service, its tasks, or one of them.
    Addresses(&'t Addresses),
    /// The services and endpoints that have an alias.
    Alias(Cow<'t, Addresses>),
    /// A published port of a service.
    Port {
        vni: Vni,
        service: &'t [u8],
        port: u16,
        addresses: &'t Addresses,
    },
    /// A reverse (PTR) name.
    Pointer(&'t Pointer),
    /// `localhost` (RFC 6761 6.3).
    Localhost,
    /// The reverse name of `localhost`.
    LocalhostPointer,
}

/// A name without its network suffix.
enum ServicePart<'n> {
    /// A service's name, and which of its addresses are meant.
    Service(&'n [u8], Form),
    /// The port's label, the protocol and the service of an SRV name.
    Port(&'n [u8], Proto, &'n [u8]),
}

impl<'n> ServicePart<'n> {
    fn parse(labels: &[&'n [u8]]) -> Option<Self> {
        match labels {
            [service] => Some(ServicePart::Service(service, Form::Vip)),
            [b"tasks", service] => Some(ServicePart::Service(service, Form::Tasks)),
            [slot, service] => ports::parse_decimal(slot).map(|slot| ServicePart::Service(service, Form::Slot(slot))),
            [[b'_', port @ ..], proto, service] => {
                let proto = match *proto {
                    b"_tcp" => Proto::Tcp,
                    b"_udp" => Proto::Udp,
                    b"_sctp" => Proto::Sctp,
                    _ => return None,
                };
                Some(ServicePart::Port(port, proto, service))
            }
            _ => None,
        }
    }

    fn service(&self) -> &'n [u8] {
        match self {
            ServicePart::Service(service, _) | ServicePart::Port(_, _, service) => service,
        }
    }
}

/// Looks a name up in a view. Only services and aliases belong to the cluster. A network's name claims nothing,
/// since it may also be a top-level domain (`app`, `dev`).
pub(crate) fn look_up<'t>(table: &'t NameTable, view: &View, name: &QName, qtype: u16) -> LookupResult<'t> {
    // The labels are kept on the stack. Most names have few, and need not initialise the large array.
    const FEW_LABELS: usize = 4;
    match name.labels().len() {
        len @ ..=FEW_LABELS => look_up_labels(table, view, &split_labels::<FEW_LABELS>(name)[..len], qtype),
        len => look_up_labels(table, view, &split_labels::<MAX_LABELS>(name)[..len], qtype),
    }
}

fn split_labels<const N: usize>(name: &QName) -> [&[u8]; N] {
    let mut labels = name.labels();
    std::array::from_fn(|_| labels.next().unwrap_or_default())
}

fn look_up_labels<'t>(table: &'t NameTable, view: &View, labels: &[&[u8]], qtype: u16) -> LookupResult<'t> {
    match labels {
        [] => return LookupResult::Foreign,
        [b"localhost"] => return LookupResult::Localhost,
        [rest @ .., b"in-addr", b"arpa"] => return look_up_reverse_v4(table, view, rest),
        [rest @ .., b"ip6", b"arpa"] => return look_up_reverse_v6(table, view, rest),
        _ => {}
    }

    // A service may be named like a top-level domain. A DNSSEC validator needs that domain's keys to check the
    // public names below it. Services are not signed, so such queries are forwarded.
    if matches!(qtype, rtype::DS | rtype::DNSKEY) && table.forwards(view) {
        return LookupResult::Foreign;
    }

    // An alias never takes a name of a service, not even `3.web` while `web` has no task in slot 3.
    look_up_service(table, view, labels)
        .or_else(|| look_up_alias(table, view, labels).map(LookupResult::Alias))
        .unwrap_or_else(|| classify_unknown_name(table, view, labels, qtype))
}

/// Decides who answers for a name that no service and no ready endpoint of the view has.
fn classify_unknown_name<'t>(table: &NameTable, view: &View, labels: &[&[u8]], qtype: u16) -> LookupResult<'t> {
    let [label] = labels else {
        return LookupResult::Foreign;
    };
    let is_network = split_off_network(table, view, labels).is_some();

    // The alias of an unready endpoint stays in the cluster, or a host of that name would get the task's connections.
    // But the label may also be a top-level domain, whose zone a resolver in the task must find.
    let is_reserved = table.has_unready_alias(view, label) && !matches!(qtype, rtype::NS | rtype::SOA);
    match qtype {
        _ if is_reserved && is_network => LookupResult::NoData,
        _ if is_reserved => LookupResult::NxDomain,
        rtype::A | rtype::AAAA | rtype::SRV => LookupResult::UnknownHost { is_network },
        _ => LookupResult::Foreign,
    }
}

/// Splits `NAME.NETWORK`, if the last label is the name of a network in the view.
pub(crate) fn split_off_network<'n>(
    table: &NameTable,
    view: &View,
    labels: &'n [&'n [u8]],
) -> Option<(&'n [&'n [u8]], Vni)> {
    let (last, rest) = labels.split_last()?;
    let vni = table.networks.get(*last).filter(|vni| view.networks.contains(vni))?;
    Some((rest, *vni))
}

/// Looks up `ALIAS` or `ALIAS.NETWORK`.
fn look_up_alias<'t>(table: &'t NameTable, view: &View, labels: &[&[u8]]) -> Option<Cow<'t, Addresses>> {
    if table.aliases.is_empty() && table.service_aliases.is_empty() {
        return None;
    }
    let mut networks = view.networks.iter();
    networks
        .find_map(|vni| alias_on_network(table, *vni, labels))
        .or_else(|| {
            let (alias, vni) = split_off_network(table, view, labels)?;
            qualified_alias(table, vni, alias)
        })
}

/// Whether `name` is an alias in the view that has a dot, such as `example.org`, and so may be a public name too.
///
/// The dots that netd adds do not count: `tasks.cache` and `cache.shop` are forms of the alias `cache`.
pub(crate) fn is_alias_with_dot(table: &NameTable, view: &View, name: &QName) -> bool {
    let labels: Vec<&[u8]> = name.labels().collect();
    view.networks.iter().any(|vni| {
        let has_own_dot = match labels.len() {
            0 | 1 => false,
            2 => {
                let key = NameBuffer::alias_key(*vni, &labels);
                table.aliases.contains_key(&*key) || table.service_aliases.contains_key(&*key)
            }
            // At most one label is a prefix, so the alias keeps a dot: `tasks.example.org` is a form of `example.org`.
            _ => true,
        };
        has_own_dot && alias_on_network(table, *vni, &labels).is_some()
    })
}

/// Resolves `ALIAS.NETWORK`, without the addresses of untrusted endpoints, which have only the short form.
fn qualified_alias<'t>(table: &'t NameTable, vni: Vni, alias: &[&[u8]]) -> Option<Cow<'t, Addresses>> {
    let mut found = alias_on_network(table, vni, alias)?;
    let Some(hidden) = table.short_only.get(&*NameBuffer::alias_key(vni, alias)) else {
        return Some(found);
    };

    found.to_mut().v4.retain(|ip| !hidden.v4.contains(ip));
    found.to_mut().v6.retain(|ip| !hidden.v6.contains(ip));
    (*found != Addresses::default()).then_some(found)
}

/// Merges the addresses of all endpoints and services that have an alias on one network.
///
/// A service's alias also has the forms `tasks.ALIAS` and `SLOT.ALIAS`.
pub(crate) fn alias_on_network<'t>(table: &'t NameTable, vni: Vni, labels: &[&[u8]]) -> Option<Cow<'t, Addresses>> {
    let key = |labels: &[&[u8]]| NameBuffer::alias_key(vni, labels);
    let prefixed = match labels {
        [b"tasks", rest @ ..] => Some((rest, Form::Tasks)),
        [slot, rest @ ..] => ports::parse_decimal(slot).map(|slot| (rest, Form::Slot(slot))),
        [] => None,
    };

    let mut found = table.aliases.get(&*key(labels)).map(Cow::Borrowed);
    for (alias, form) in prefixed.into_iter().chain([(labels, Form::Vip)]) {
        for service in table.service_aliases.get(&*key(alias)).into_iter().flatten() {
            match (
                service_on_network(table, vni, &ServicePart::Service(service, form)),
                &mut found,
            ) {
                (Some(LookupResult::Addresses(more)), Some(merged)) => merged.to_mut().merge(more),
                (Some(LookupResult::Addresses(first)), None) => found = Some(Cow::Borrowed(first)),
                _ => {}
            }
        }
    }
    found
}

/// Looks a name up as one of a service's, first without and then with a network as its last label.
fn look_up_service<'t>(table: &'t NameTable, view: &View, labels: &[&[u8]]) -> Option<LookupResult<'t>> {
    let unqualified = ServicePart::parse(labels).and_then(|part| {
        let (service, names) = table.services.get_key_value(part.service())?;
        let mut networks = view.networks.iter();
        networks.find_map(|vni| resolve_service_part(service, names, *vni, &part))
    });
    unqualified.or_else(|| {
        let (name, vni) = split_off_network(table, view, labels)?;
        service_on_network(table, vni, &ServicePart::parse(name)?)
    })
}

/// Looks `part` up in one network. Returns `None` only if the service is not on it, so a missing port or slot ends the
/// search.
fn service_on_network<'t>(table: &'t NameTable, vni: Vni, part: &ServicePart<'_>) -> Option<LookupResult<'t>> {
    let (service, names) = table.services.get_key_value(part.service())?;
    resolve_service_part(service, names, vni, part)
}

fn resolve_service_part<'t>(
    service: &'t [u8],
    names: &'t ServiceNames,
    vni: Vni,
    part: &ServicePart<'_>,
) -> Option<LookupResult<'t>> {
    let on_network = names.by_network.get(&vni)?;
    Some(match part {
        ServicePart::Service(_, Form::Vip) if names.resolves_to_tasks => LookupResult::Addresses(&on_network.tasks),
        ServicePart::Service(_, Form::Vip) => LookupResult::Addresses(&on_network.vip),
        ServicePart::Service(_, Form::Tasks) => LookupResult::Addresses(&on_network.tasks),
        ServicePart::Service(_, Form::Slot(slot)) => on_network
            .slots
            .get(slot)
            .map_or(LookupResult::NxDomain, LookupResult::Addresses),
        ServicePart::Service(_, Form::Alias) => LookupResult::NxDomain,
        ServicePart::Port(label, proto, _) => ports::parse_port(label)
            .filter(|port| names.ports.iter().any(|range| range.has(*proto, *port)))
            .map_or(LookupResult::NxDomain, |port| LookupResult::Port {
                vni,
                service,
                port,
                addresses: &on_network.vip,
            }),
    })
}

/// Reads up to `N` numeric labels of a reverse name, starting at the root. Stops at the first other label.
///
/// Returns the values, padded with zeros, and their number.
fn parse_reverse_labels<const N: usize>(labels: &[&[u8]], parse: impl Fn(&[u8]) -> Option<u8>) -> ([u8; N], usize) {
    let mut values = [0; N];
    let mut count = 0;
    for (slot, value) in values
        .iter_mut()
        .zip(labels.iter().rev().map_while(|label| parse(label)))
    {
        *slot = value;
        count += 1;
    }
    (values, count)
}

fn parse_octet(label: &[u8]) -> Option<u8> {
    ports::parse_decimal(label)?.try_into().ok()
}

fn parse_nibble(label: &[u8]) -> Option<u8> {
    match label {
        [digit @ b'0'..=b'9'] => Some(digit - b'0'),
        [letter @ b'a'..=b'f'] => Some(letter - b'a' + 10),
        _ => None,
    }
}

fn look_up_reverse_v4<'t>(table: &'t NameTable, view: &View, labels: &[&[u8]]) -> LookupResult<'t> {
    let (octets, count) = parse_reverse_labels::<4>(labels, parse_octet);
    match Ipv4Net::new(Ipv4Addr::from(octets), 8 * count as u8) {
        Ok(prefix) => look_up_reverse(table, view, prefix.into(), labels.len() - count),
        Err(_) => LookupResult::Foreign,
    }
}

fn look_up_reverse_v6<'t>(table: &'t NameTable, view: &View, labels: &[&[u8]]) -> LookupResult<'t> {
    let (nibbles, count) = parse_reverse_labels::<32>(labels, parse_nibble);
    let bits = nibbles
        .iter()
        .fold(0u128, |bits, nibble| bits << 4 | u128::from(*nibble));
    match Ipv6Net::new(Ipv6Addr::from(bits), 4 * count as u8) {
        Ok(prefix) => look_up_reverse(table, view, prefix.into(), labels.len() - count),
        Err(_) => LookupResult::Foreign,
    }
}

/// Looks up a reverse name that spells `prefix`, preceded by `extra_labels` labels that are no part of an address.
fn look_up_reverse<'t>(table: &'t NameTable, view: &View, prefix: IpNet, extra_labels: usize) -> LookupResult<'t> {
    // Loopback reverse names are always served locally (RFC 6303 4.2).
    let networks = view.networks.iter().filter_map(|vni| table.by_vni.get(vni));
    let mut subnets = networks.flat_map(|network| &network.subnets);
    if !prefix.addr().is_loopback() && !subnets.any(|subnet| subnet.contains(&prefix)) {
        return LookupResult::Foreign;
    }
    if extra_labels > 0 {
        return LookupResult::NxDomain;
    }
    if prefix.prefix_len() < prefix.max_prefix_len() {
        return LookupResult::NoData;
    }

    if prefix.addr() == IpAddr::V4(Ipv4Addr::LOCALHOST) || prefix.addr() == IpAddr::V6(Ipv6Addr::LOCALHOST) {
        return LookupResult::LocalhostPointer;
    }
    table
        .reverse_name(prefix.addr())
        .filter(|pointer| view.networks.contains(&pointer.vni))
        .map_or(LookupResult::NxDomain, LookupResult::Pointer)
}
