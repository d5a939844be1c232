//! Compiles a lookup list to the set or map of one address family.

use std::net::IpAddr;

use crate::{
    Family,
    rules::{
        List, ListEntry, ListKey, ListValue, ValueKind,
        nft::{Field, Keys, NftSet, address_field},
    },
};

pub(super) const REGISTER_OCTETS: u32 = 4;

pub(super) fn set_name(list: &str, family: Family) -> String {
    match family {
        Family::V4 => format!("{list}4"),
        Family::V6 => format!("{list}6"),
    }
}

/// The name and the definition of the set in which [`Action::RecordSource`] records addresses.
pub fn seen_set(family: Family) -> (String, NftSet) {
    let set = NftSet {
        key: vec![address_field(family)],
        dynamic: true,
        ..NftSet::default()
    };
    (set_name("seen", family), set)
}

fn key_fields(key: ListKey, family: Family) -> Vec<Field> {
    let parts = [
        (key.from, address_field(family)),
        (key.to, address_field(family)),
        (key.transport, Field::Transport),
        (key.port, Field::Port),
    ];
    parts
        .into_iter()
        .filter(|(is_used, _)| *is_used)
        .map(|(_, field)| field)
        .collect()
}

pub(super) fn build_set(list: &List, family: Family) -> NftSet {
    let value = match list.value_kind {
        ValueKind::Nothing => vec![],
        ValueKind::Marks => vec![Field::Mark],
        ValueKind::Targets => vec![address_field(family), Field::Port],
        ValueKind::Sources => vec![address_field(family)],
    };
    NftSet {
        key: key_fields(list.key, family),
        value,
        ranges: list.has_prefixes,
        dynamic: false,
        elements: list
            .of(family)
            .filter_map(|(entry, value)| Some((encode_key(list.key, entry)?, encode_value(*value))))
            .collect(),
    }
}

pub(in crate::rules::nft) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Appends a field to a concatenation, in which each field fills whole registers.
fn push_padded(bytes: &mut Vec<u8>, field: &[u8]) {
    bytes.extend_from_slice(field);
    bytes.resize(bytes.len().next_multiple_of(REGISTER_OCTETS as usize), 0);
}

/// Encodes the first and last key that an entry covers. Returns `None` if it lacks a field of the list's key.
fn encode_key(key: ListKey, entry: &ListEntry) -> Option<Keys> {
    let mut exact = Vec::new();
    if key.to {
        push_padded(&mut exact, &octets(entry.to?));
    }
    if key.transport {
        push_padded(&mut exact, &[entry.transport?.number()]);
    }
    if key.port {
        push_padded(&mut exact, &entry.port?.to_be_bytes());
    }
    if !key.from {
        return Some((exact.clone(), exact));
    }

    // The source comes first, and is the only field that can be a range.
    let source = entry.from?;
    let first = [octets(source.network()), exact.clone()].concat();
    let last = [octets(source.broadcast()), exact].concat();
    Some((first, last))
}

fn encode_value(value: ListValue) -> Vec<u8> {
    match value {
        ListValue::Present => Vec::new(),
        ListValue::Mark(mark) => mark.to_ne_bytes().to_vec(),
        ListValue::From(address) => octets(address),
        ListValue::To(address, port) => {
            let mut bytes = octets(address);
            push_padded(&mut bytes, &port.to_be_bytes());
            bytes
        }
    }
}
