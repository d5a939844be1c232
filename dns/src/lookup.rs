//! Looks a name up, and decides whether it belongs to the cluster.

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
    wire::{QName, rtype},
};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LookupResult<'t> {
    /// Not a cluster name: forward the query.
    Foreign,
    /// NXDOMAIN.
    Nothing,
    /// The name exists but has no records: a network's name, or part of a reverse name.
    Empty,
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
    Service(&'n [u8], Form),
    Port(&'n [u8], Proto, &'n [u8]),
}

impl<'n> ServicePart<'n> {
    fn parse(labels: &[&'n [u8]]) -> Option<Self> {
        match labels {
            [service] => Some(ServicePart::Service(service, Form::Vip)),
            [b"tasks", service] => Some(ServicePart::Service(service, Form::Tasks)),
            [slot, service] => ports::number(slot).map(|n| ServicePart::Service(service, Form::Slot(n))),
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
/// since it may also be a top-level domain (`app`, `dev`). A service outside the view gets NXDOMAIN without forwarding,
/// so its name leaks neither to the client nor upstream.
pub(crate) fn find<'t>(table: &'t NameTable, view: &View, name: &QName, qtype: u16) -> LookupResult<'t> {
    // A name has at most 127 labels. Most have few, and skip the large array.
    match name.labels().len() {
        len @ ..=4 => find_labels(table, view, &split::<4>(name)[..len], qtype),
        len => find_labels(table, view, &split::<127>(name)[..len], qtype),
    }
}

fn split<const MOST: usize>(name: &QName) -> [&[u8]; MOST] {
    let mut labels = name.labels();
    std::array::from_fn(|_| labels.next().unwrap_or_default())
}

fn find_labels<'t>(table: &'t NameTable, view: &View, all: &[&[u8]], qtype: u16) -> LookupResult<'t> {
    match all {
        [] => return LookupResult::Foreign,
        [.., b"localhost"] => return LookupResult::Localhost,
        [rest @ .., b"in-addr", b"arpa"] => return reverse4(table, view, rest),
        [rest @ .., b"ip6", b"arpa"] => return reverse6(table, view, rest),
        _ => {}
    }
    // Services are not signed, but public names below the same label may be: a validator asks for the label's keys.
    if matches!(qtype, rtype::DS | rtype::DNSKEY) && table.forwards(view) {
        return LookupResult::Foreign;
    }
    match of_services(table, view, all, qtype) {
        missed @ (LookupResult::Foreign | LookupResult::Nothing | LookupResult::Empty) => {
            alias(table, view, all).map_or(missed, LookupResult::Alias)
        }
        found => found,
    }
}

/// Looks up `ALIAS` or `ALIAS.NETWORK`. A service in the view keeps all its names, even those of absent slots.
fn alias<'t>(table: &'t NameTable, view: &View, labels: &[&[u8]]) -> Option<Cow<'t, Addresses>> {
    if table.aliases.is_empty() && table.service_aliases.is_empty() {
        return None;
    }
    let (last, rest) = labels.split_last()?;
    let named = table.networks.get(*last).filter(|vni| view.networks.contains(vni));
    let mut readings = view
        .networks
        .iter()
        .map(|vni| (*vni, labels))
        .chain(named.map(|vni| (*vni, rest)));
    let mut services = readings
        .clone()
        .filter_map(|(vni, labels)| on_network(table, vni, &ServicePart::parse(labels)?));
    if services.next().is_some() {
        return None;
    }
    readings.find_map(|(vni, alias)| match alias.len() == labels.len() {
        true => alias_on_network(table, vni, alias),
        false => qualified_alias(table, vni, alias),
    })
}

/// The answer to `ALIAS.NETWORK`.
fn qualified_alias<'t>(table: &'t NameTable, vni: Vni, alias: &[&[u8]]) -> Option<Cow<'t, Addresses>> {
    let mut found = alias_on_network(table, vni, alias)?;
    let Some(hidden) = table.short_only.get(&*NameBuffer::alias_key(vni, alias)) else {
        return Some(found);
    };
    found.to_mut().v4.retain(|ip| !hidden.v4.contains(ip));
    found.to_mut().v6.retain(|ip| !hidden.v6.contains(ip));
    (*found != Addresses::default()).then_some(found)
}

/// Joins all that answer to a name on one network. A service's alias also has the forms `tasks.ALIAS` and `SLOT.ALIAS`.
pub(crate) fn alias_on_network<'t>(table: &'t NameTable, vni: Vni, labels: &[&[u8]]) -> Option<Cow<'t, Addresses>> {
    let key = |labels: &[&[u8]]| NameBuffer::alias_key(vni, labels);
    let prefixed = match labels {
        [b"tasks", rest @ ..] => Some((rest, Form::Tasks)),
        [slot, rest @ ..] => ports::number(slot).map(|n| (rest, Form::Slot(n))),
        [] => None,
    };
    let mut found = table.aliases.get(&*key(labels)).map(Cow::Borrowed);
    for (alias, form) in prefixed.into_iter().chain([(labels, Form::Vip)]) {
        for service in table.service_aliases.get(&*key(alias)).into_iter().flatten() {
            match (on_network(table, vni, &ServicePart::Service(service, form)), &mut found) {
                (Some(LookupResult::Addresses(more)), Some(all)) => all.to_mut().merge(more),
                (Some(LookupResult::Addresses(first)), None) => found = Some(Cow::Borrowed(first)),
                _ => {}
            }
        }
    }
    found
}

fn of_services<'t>(table: &'t NameTable, view: &View, all: &[&[u8]], qtype: u16) -> LookupResult<'t> {
    if let Some(part) = ServicePart::parse(all)
        && let Some((service, names)) = table.services.get_key_value(part.service())
    {
        let found = view
            .networks
            .iter()
            .find_map(|vni| of_service(service, names, *vni, &part));
        return found.unwrap_or(LookupResult::Nothing);
    }
    let Some((last, rest)) = all.split_last() else {
        return LookupResult::Foreign;
    };
    let network = table.networks.get(*last);
    let seen = network.is_some_and(|vni| view.networks.contains(vni));
    if let Some(found) = network.and_then(|vni| on_network(table, *vni, &ServicePart::parse(rest)?)) {
        return if seen { found } else { LookupResult::Nothing };
    }
    // A single label names no public host, but a top-level domain has records of other types.
    match (rest, qtype) {
        ([], rtype::A | rtype::AAAA | rtype::SRV) if seen => LookupResult::Empty,
        ([], rtype::A | rtype::AAAA | rtype::SRV) => LookupResult::Nothing,
        _ => LookupResult::Foreign,
    }
}

/// Looks `part` up in one network. Returns `None` only if the service is not on it, so a missing port or slot ends the
/// search.
fn on_network<'t>(table: &'t NameTable, vni: Vni, part: &ServicePart<'_>) -> Option<LookupResult<'t>> {
    let (service, names) = table.services.get_key_value(part.service())?;
    of_service(service, names, vni, part)
}

fn of_service<'t>(
    service: &'t [u8],
    names: &'t ServiceNames,
    vni: Vni,
    part: &ServicePart<'_>,
) -> Option<LookupResult<'t>> {
    let on = names.on.get(&vni)?;
    Some(match part {
        ServicePart::Service(_, Form::Vip) if names.itself => LookupResult::Addresses(&on.tasks),
        ServicePart::Service(_, Form::Vip) => LookupResult::Addresses(&on.vip),
        ServicePart::Service(_, Form::Tasks) => LookupResult::Addresses(&on.tasks),
        ServicePart::Service(_, Form::Slot(n)) => {
            on.slots.get(n).map_or(LookupResult::Nothing, LookupResult::Addresses)
        }
        ServicePart::Service(_, Form::Alias) => LookupResult::Nothing,
        ServicePart::Port(label, proto, _) => ports::port(label)
            .filter(|port| names.ports.iter().any(|p| p.has(*proto, *port)))
            .map_or(LookupResult::Nothing, |port| LookupResult::Port {
                vni,
                service,
                port,
                addresses: &on.vip,
            }),
    })
}

/// Reads up to `MOST` numeric labels of a reverse name, starting at the root. Stops at the first other label.
fn numbers<const MOST: usize>(labels: &[&[u8]], read: impl Fn(&[u8]) -> Option<u8>) -> ([u8; MOST], usize) {
    let mut out = [0; MOST];
    let mut n = 0;
    for (to, value) in out.iter_mut().zip(labels.iter().rev().map_while(|l| read(l))) {
        *to = value;
        n += 1;
    }
    (out, n)
}

fn reverse4<'t>(table: &'t NameTable, view: &View, labels: &[&[u8]]) -> LookupResult<'t> {
    let octet = |l: &[u8]| ports::number(l).and_then(|n| u8::try_from(n).ok());
    let (octets, n) = numbers::<4>(labels, octet);
    let Ok(prefix) = Ipv4Net::new(Ipv4Addr::from(octets), 8 * n as u8) else {
        return LookupResult::Foreign;
    };
    // Loopback reverse names are always served locally (RFC 6303 4.2).
    let loopback = n > 0 && prefix.addr().is_loopback();
    reverse(table, view, prefix.into(), n == 4, labels.len() == n, loopback)
}

fn reverse6<'t>(table: &'t NameTable, view: &View, labels: &[&[u8]]) -> LookupResult<'t> {
    let nibble = |l: &[u8]| match l {
        [d @ b'0'..=b'9'] => Some(d - b'0'),
        [x @ b'a'..=b'f'] => Some(x - b'a' + 10),
        _ => None,
    };
    let (nibbles, n) = numbers::<32>(labels, nibble);
    let bits = nibbles.iter().fold(0u128, |bits, d| bits << 4 | u128::from(*d));
    let Ok(prefix) = Ipv6Net::new(Ipv6Addr::from(bits), 4 * n as u8) else {
        return LookupResult::Foreign;
    };
    let loopback = n == 32 && prefix.addr().is_loopback();
    reverse(table, view, prefix.into(), n == 32, labels.len() == n, loopback)
}

/// `whole`: the prefix is one address. `exact`: no labels stand before it.
fn reverse<'t>(
    table: &'t NameTable,
    view: &View,
    prefix: IpNet,
    whole: bool,
    exact: bool,
    loopback: bool,
) -> LookupResult<'t> {
    if !loopback && !table.subnets.iter().any(|s| s.contains(&prefix)) {
        return LookupResult::Foreign;
    }
    if !exact {
        return LookupResult::Nothing;
    }
    if !whole {
        return LookupResult::Empty;
    }
    if prefix.addr() == IpAddr::V4(Ipv4Addr::LOCALHOST) || prefix.addr() == IpAddr::V6(Ipv6Addr::LOCALHOST) {
        return LookupResult::LocalhostPointer;
    }
    table
        .pointer(prefix.addr())
        .filter(|p| view.networks.contains(&p.vni))
        .map_or(LookupResult::Nothing, LookupResult::Pointer)
}
