//! Formats an [`NftTable`] in the syntax of `nft list table`, for people and for snapshot tests.
//!
//! Rules carry their own text. The elements of sets are stored in the kernel's binary layout, and are decoded here.

use std::{
    fmt,
    net::{Ipv4Addr, Ipv6Addr},
};

use super::{DYNAMIC_SET_SIZE, DYNAMIC_SET_TIMEOUT, Field, Keys, NftChain, NftSet, NftTable};
use crate::rules::Transport;

impl fmt::Display for NftTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "table inet netd {{")?;
        for (name, set) in &self.sets {
            write_set(f, name, set)?;
        }

        for (name, chain) in &self.chains {
            writeln!(f, "\tchain {name} {{")?;
            let NftChain {
                kind,
                hook_name,
                priority,
                ..
            } = chain;
            writeln!(
                f,
                "\t\ttype {kind} hook {hook_name} priority {priority}; policy accept;"
            )?;
            for rule in &chain.rules {
                writeln!(f, "\t\t{} comment \"{}\"", rule.text, rule.comment)?;
            }
            writeln!(f, "\t}}")?;
        }
        writeln!(f, "}}")
    }
}

fn write_set(f: &mut fmt::Formatter<'_>, name: &str, set: &NftSet) -> fmt::Result {
    let (keyword, value) = if set.value.is_empty() {
        ("set", String::new())
    } else {
        ("map", format!(" : {}", format_types(&set.value)))
    };
    writeln!(f, "\t{keyword} {name} {{")?;
    writeln!(f, "\t\ttype {}{value}", format_types(&set.key))?;
    if set.dynamic {
        writeln!(f, "\t\tsize {DYNAMIC_SET_SIZE}")?;
        writeln!(f, "\t\tflags dynamic,timeout")?;
        writeln!(f, "\t\ttimeout {}m", DYNAMIC_SET_TIMEOUT.as_secs() / 60)?;
    }
    if set.ranges {
        writeln!(f, "\t\tflags interval")?;
    }

    let elements: Vec<String> = set
        .elements
        .iter()
        .map(|(keys, value)| format_element(set, keys, value))
        .collect();
    if !elements.is_empty() {
        writeln!(f, "\t\telements = {{ {} }}", elements.join(",\n\t\t\t     "))?;
    }
    writeln!(f, "\t}}")
}

fn format_types(fields: &[Field]) -> String {
    let name = |field: &Field| match field {
        Field::V4 => "ipv4_addr",
        Field::V6 => "ipv6_addr",
        Field::Transport => "inet_proto",
        Field::Port => "inet_service",
        Field::Mark => "mark",
    };
    fields.iter().map(name).collect::<Vec<_>>().join(" . ")
}

/// Formats an element such as `10.0.0.0-10.0.0.255 . tcp . 80`, followed by ` : value` in a map.
fn format_element(set: &NftSet, (first, last): &Keys, value: &[u8]) -> String {
    let first = format_fields(&set.key, first);
    let last = format_fields(&set.key, last);
    let key = first.iter().zip(&last).map(|(low, high)| {
        if low == high {
            low.clone()
        } else {
            format!("{low}-{high}")
        }
    });
    let key = key.collect::<Vec<_>>().join(" . ");

    if set.value.is_empty() {
        key
    } else {
        format!("{key} : {}", format_fields(&set.value, value).join(" . "))
    }
}

/// Formats each field of a concatenation. A field that cannot be decoded becomes `?`.
fn format_fields(fields: &[Field], mut octets: &[u8]) -> Vec<String> {
    let mut texts = Vec::new();
    for field in fields {
        let (bytes, rest) = octets.split_at(octets.len().min(field.octets() as usize));
        octets = rest;
        texts.push(format_field(*field, bytes).unwrap_or_else(|| "?".to_owned()));
    }
    texts
}

fn format_field(field: Field, bytes: &[u8]) -> Option<String> {
    Some(match field {
        Field::V4 => Ipv4Addr::from(*bytes.first_chunk::<4>()?).to_string(),
        Field::V6 => Ipv6Addr::from(*bytes.first_chunk::<16>()?).to_string(),
        Field::Transport => Transport::from_number(*bytes.first()?)?.to_string(),
        Field::Port => u16::from_be_bytes(*bytes.first_chunk()?).to_string(),
        Field::Mark => format!("{:#010x}", u32::from_ne_bytes(*bytes.first_chunk()?)),
    })
}
