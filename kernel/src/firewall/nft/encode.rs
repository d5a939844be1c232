//! Encodes the messages that create and delete tables, sets, chains and rules of nf_tables.
//!
//! Each message is a [`Part`] of a transaction. It names the kernel option that it needs, so that a refusal can suggest
//! that option.

use mesh::rules::Transport;
use mesh::rules::nft::{
    DYNAMIC_SET_SIZE, DYNAMIC_SET_TIMEOUT, Elements, Expression, Field, NftChain, NftRule, NftSet, NftTable, SetChange,
    Verdict,
};
use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};

use super::{
    batch::Part,
    expression::{write_counter, write_expression, write_udp_match, write_value},
    message::{TABLE_COMMENT, comment, kind, request, request_of},
    read::BaseChain,
    uapi::*,
};
use crate::netlink::Writer;

/// Elements per message. An element takes up to 100 bytes, and an attribute holds 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 500;
/// Bits of one type's number in that of a concatenation (nft's `TYPE_BITS`).
const TYPE_BITS: u32 = 6;

fn new_part(kind: u16, flags: u16, what: impl Into<String>, build: impl FnOnce(&mut Writer)) -> Part {
    Part::new(request(kind, flags, build), what)
}

pub(super) fn new_table(name: &str) -> Part {
    let mut part = new_part(kind::NEW_TABLE, NLM_F_CREATE, "the table", |writer| {
        writer
            .string(NFTA_TABLE_NAME, name)
            .bytes(NFTA_TABLE_USERDATA, &comment(TABLE_COMMENT));
    });
    part.option = "CONFIG_NF_TABLES and CONFIG_NF_TABLES_INET";
    part
}

pub(in crate::firewall) fn delete_table(name: &str) -> Part {
    new_part(kind::DEL_TABLE, 0, "the table", |writer| {
        writer.string(NFTA_TABLE_NAME, name);
    })
}

/// Creates the whole table. With `replaces` it deletes the table of that name first.
pub(super) fn rebuild_table(table_name: &str, replaces: bool, table: &NftTable) -> Vec<Part> {
    let mut parts = Vec::from_iter(replaces.then(|| delete_table(table_name)));
    parts.push(new_table(table_name));
    for (id, (name, set)) in (1u32..).zip(&table.sets) {
        parts.push(new_set(table_name, name, id, set));
        parts.extend(encode_elements(table_name, kind::NEW_ELEMENT, name, set, &set.elements));
    }
    for (name, chain) in &table.chains {
        parts.push(new_chain(table_name, name, chain));
        parts.extend(chain.rules.iter().map(|rule| new_rule(table_name, name, rule)));
    }
    parts
}

/// Creates a table with one chain. The kernel removes it when the sending socket closes.
pub(in crate::firewall) fn new_owned_table(table: &str, name: &str, chain: &NftChain) -> Vec<Part> {
    let mut first = new_part(kind::NEW_TABLE, NLM_F_CREATE, format!("table {table}"), |writer| {
        writer
            .string(NFTA_TABLE_NAME, table)
            .be32(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
    });
    first.option = "CONFIG_NF_TABLES_INET of Linux 5.12 or newer";
    let mut parts = vec![first, new_chain(table, name, chain)];
    parts.extend(chain.rules.iter().map(|rule| new_rule(table, name, rule)));
    parts
}

/// Changes only set elements.
pub(super) fn change_elements(table_name: &str, changes: &[SetChange], table: &NftTable) -> Vec<Part> {
    let mut parts = Vec::new();
    for change in changes {
        let Some(set) = table.sets.get(&change.set) else {
            continue;
        };
        if change.clear {
            parts.push(new_part(
                kind::DEL_ELEMENT,
                0,
                format!("set {}", change.set),
                |writer| {
                    writer
                        .string(NFTA_SET_ELEM_LIST_TABLE, table_name)
                        .string(NFTA_SET_ELEM_LIST_SET, &change.set);
                },
            ));
        }
        parts.extend(encode_elements(
            table_name,
            kind::DEL_ELEMENT,
            &change.set,
            set,
            &change.remove,
        ));
        parts.extend(encode_elements(
            table_name,
            kind::NEW_ELEMENT,
            &change.set,
            set,
            &change.add,
        ));
    }
    parts
}

/// Returns nft's number for the concatenation of `fields`.
fn type_number(fields: &[Field]) -> u32 {
    fields
        .iter()
        .fold(0, |number, field| number << TYPE_BITS | field.number())
}

/// Creates an empty set or map. `id` names it within the transaction.
pub(super) fn new_set(table: &str, name: &str, id: u32, set: &NftSet) -> Part {
    new_part(kind::NEW_SET, NLM_F_CREATE, format!("set {name}"), |writer| {
        writer
            .string(NFTA_SET_TABLE, table)
            .string(NFTA_SET_NAME, name)
            .be32(NFTA_SET_FLAGS, set.flags())
            .be32(NFTA_SET_KEY_TYPE, type_number(&set.key))
            .be32(NFTA_SET_KEY_LEN, set.key_octets());
        if !set.value.is_empty() {
            writer
                .be32(NFTA_SET_DATA_TYPE, type_number(&set.value))
                .be32(NFTA_SET_DATA_LEN, set.value_octets());
        }
        if set.ranges && set.key.len() > 1 {
            // A set of concatenated ranges needs the length of each field.
            writer.nest(NFTA_SET_DESC, |writer| {
                writer.nest(NFTA_SET_DESC_CONCAT, |writer| {
                    for field in &set.key {
                        writer.nest(NFTA_LIST_ELEM, |writer| {
                            writer.be32(NFTA_SET_FIELD_LEN, field.length());
                        });
                    }
                });
            });
        }
        if set.dynamic {
            let timeout_ms = DYNAMIC_SET_TIMEOUT.as_secs() * 1000;
            writer
                .bytes(NFTA_SET_TIMEOUT, &timeout_ms.to_be_bytes())
                .nest(NFTA_SET_DESC, |writer| {
                    writer.be32(NFTA_SET_DESC_SIZE, DYNAMIC_SET_SIZE);
                });
        }
        writer.be32(NFTA_SET_ID, id);
    })
}

/// Returns the messages that add or delete `elements`, depending on `kind`.
fn encode_elements(table_name: &str, kind: u16, name: &str, set: &NftSet, elements: &Elements) -> Vec<Part> {
    let flags = if kind == kind::NEW_ELEMENT { NLM_F_CREATE } else { 0 };
    let all: Vec<_> = elements.iter().collect();

    let mut parts = Vec::new();
    for chunk in all.chunks(ELEMENTS_PER_MESSAGE) {
        parts.push(new_part(kind, flags, format!("elements of set {name}"), |writer| {
            writer
                .string(NFTA_SET_ELEM_LIST_TABLE, table_name)
                .string(NFTA_SET_ELEM_LIST_SET, name)
                .nest(NFTA_SET_ELEM_LIST_ELEMENTS, |writer| {
                    chunk
                        .iter()
                        .for_each(|(key, value)| write_element(writer, set, key, value));
                });
        }));
    }
    parts
}

/// Adds one to a big-endian key. Returns `None` on overflow.
fn next_key(key: &[u8]) -> Option<Vec<u8>> {
    let mut next = key.to_vec();
    for byte in next.iter_mut().rev() {
        *byte = byte.wrapping_add(1);
        if *byte != 0 {
            return Some(next);
        }
    }
    None
}

/// Writes one element. A single-field range is a start element plus an end element one past its last key,
/// unless that would overflow.
fn write_element(writer: &mut Writer, set: &NftSet, (first, last): &(Vec<u8>, Vec<u8>), value: &[u8]) {
    if set.ranges && set.key.len() == 1 {
        writer.nest(NFTA_LIST_ELEM, |writer| write_value(writer, NFTA_SET_ELEM_KEY, first));
        if let Some(end) = next_key(last) {
            writer.nest(NFTA_LIST_ELEM, |writer| {
                write_value(writer, NFTA_SET_ELEM_KEY, &end);
                writer.be32(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END);
            });
        }
        return;
    }

    writer.nest(NFTA_LIST_ELEM, |writer| {
        write_value(writer, NFTA_SET_ELEM_KEY, first);
        if set.ranges {
            write_value(writer, NFTA_SET_ELEM_KEY_END, last);
        }
        if !value.is_empty() {
            write_value(writer, NFTA_SET_ELEM_DATA, value);
        }
    });
}

pub(super) fn new_chain(table: &str, name: &str, chain: &NftChain) -> Part {
    let mut part = new_part(kind::NEW_CHAIN, NLM_F_CREATE, format!("chain {name}"), |writer| {
        writer
            .string(NFTA_CHAIN_TABLE, table)
            .string(NFTA_CHAIN_NAME, name)
            .nest(NFTA_CHAIN_HOOK, |writer| {
                writer
                    .be32(NFTA_HOOK_HOOKNUM, chain.hook)
                    .bytes(NFTA_HOOK_PRIORITY, &chain.priority.to_be_bytes());
            });
        writer
            .be32(NFTA_CHAIN_POLICY, NF_ACCEPT)
            .string(NFTA_CHAIN_TYPE, chain.kind);
    });
    (part.option, part.module) = match chain.kind {
        "nat" => ("CONFIG_NFT_NAT", "nft_chain_nat"),
        _ => ("CONFIG_NF_TABLES_INET", "nf_tables"),
    };
    part
}

pub(super) fn new_rule(table: &str, chain: &str, rule: &NftRule) -> Part {
    let what = format!("the rule `{}`", rule.text);
    let mut part = new_part(kind::NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, what, |writer| {
        // The kernel returns the user data as it was given.
        writer
            .string(NFTA_RULE_TABLE, table)
            .string(NFTA_RULE_CHAIN, chain)
            .nest(NFTA_RULE_EXPRESSIONS, |writer| {
                rule.expressions
                    .iter()
                    .for_each(|expression| write_expression(writer, expression))
            })
            .bytes(NFTA_RULE_USERDATA, &comment(&rule.comment));
    });

    let needs = rule.expressions.iter().rev().find_map(|expression| match expression {
        Expression::Masquerade => Some(("CONFIG_NFT_MASQ", "nft_masq")),
        Expression::Source(..)
        | Expression::SourceRange(..)
        | Expression::Destination(..)
        | Expression::DestinationAddress(..) => Some(("CONFIG_NFT_NAT", "nft_nat")),
        Expression::WayBack(_) | Expression::DestinationType(_) => Some(("CONFIG_NFT_FIB_INET", "nft_fib_inet")),
        Expression::NoTrack | Expression::Flow(..) => Some(("CONFIG_NFT_CT", "nft_ct")),
        Expression::SetZone(_) => Some(("CONFIG_NF_CONNTRACK_ZONES", "nft_ct")),
        Expression::Duplicate(..) => Some(("CONFIG_NFT_DUP_IPV4 and CONFIG_NFT_DUP_IPV6", "nft_dup_ipv4")),
        Expression::Socket(..) => Some(("CONFIG_NFT_SOCKET", "nft_socket")),
        _ => None,
    });
    (part.option, part.module) = needs.unwrap_or(("CONFIG_NF_TABLES", "nf_tables"));
    part
}

pub(in crate::firewall) fn delete_rule(base: &BaseChain, chain: &str, handle: u64) -> Part {
    let request = request_of(base.protocol, kind::DEL_RULE, 0, |writer| {
        writer
            .string(NFTA_RULE_TABLE, &base.table)
            .string(NFTA_RULE_CHAIN, chain)
            .bytes(NFTA_RULE_HANDLE, &handle.to_be_bytes());
    });
    Part::new(request, "a rule")
}

/// A rule that counts and accepts, for another program's chain.
pub(in crate::firewall) struct AcceptRule {
    pub(in crate::firewall) matches: Vec<Expression>,
    /// A destination port to compare with iptables' `-m udp`, after `matches`.
    pub(in crate::firewall) xt_udp_port: Option<u16>,
    pub(in crate::firewall) comment: String,
}

/// Inserts `rule` behind the rule with the handle `after`, or at the start of the chain.
pub(in crate::firewall) fn insert_rule(chain: &BaseChain, rule: &AcceptRule, after: Option<u64>) -> Part {
    let mut writer = Writer::default();
    for expression in &rule.matches {
        write_expression(&mut writer, expression);
    }
    if let Some(port) = rule.xt_udp_port {
        write_udp_match(&mut writer, port);
    }
    write_counter(&mut writer);
    write_expression(&mut writer, &Expression::Verdict(Verdict::Accept));

    let encoded = EncodedRule {
        expressions: writer.0,
        protocol: rule.xt_udp_port.map(|_| Transport::Udp.number()),
        comment: &rule.comment,
    };
    insert_encoded_rule(chain, &chain.name, &encoded, after)
}

/// Any rule for another program's chain.
pub(in crate::firewall) struct EncodedRule<'a> {
    /// The contents of `NFTA_RULE_EXPRESSIONS`.
    pub(in crate::firewall) expressions: Vec<u8>,
    /// The transport protocol that the rule is about. Matches and targets of iptables ask for it.
    pub(in crate::firewall) protocol: Option<u8>,
    pub(in crate::firewall) comment: &'a str,
}

/// Like [`insert_rule`], for any `chain` in the table of `base`.
pub(in crate::firewall) fn insert_encoded_rule(
    base: &BaseChain,
    chain: &str,
    rule: &EncodedRule<'_>,
    after: Option<u64>,
) -> Part {
    let flags = NLM_F_CREATE | after.map_or(0, |_| NLM_F_APPEND);
    let request = request_of(base.protocol, kind::NEW_RULE, flags, |writer| {
        writer
            .string(NFTA_RULE_TABLE, &base.table)
            .string(NFTA_RULE_CHAIN, chain)
            .nest(NFTA_RULE_EXPRESSIONS, |writer| {
                writer.0.extend_from_slice(&rule.expressions)
            });
        if let Some(protocol) = rule.protocol {
            writer.nest(NFTA_RULE_COMPAT, |writer| {
                writer
                    .be32(NFTA_RULE_COMPAT_PROTO, protocol.into())
                    .be32(NFTA_RULE_COMPAT_FLAGS, 0);
            });
        }
        if let Some(handle) = after {
            writer.bytes(NFTA_RULE_POSITION, &handle.to_be_bytes());
        }
        writer.bytes(NFTA_RULE_USERDATA, &comment(rule.comment));
    });
    Part::new(request, "a rule")
}
