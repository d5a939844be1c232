//! Encodes nf_tables transactions. Attribute numbers come from linux/netfilter/nf_tables.h.

use mesh::lower::ipvs::rules::nft::{
    Elements, Expression, Field, NftChain, NftRule, NftSet, NftTable, SetChange, Verdict,
};
use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};

use super::{
    batch::Part,
    expression::{counter, expression, udp_match, value_of},
    message::{TABLE, TABLE_COMMENT, comment, kind, request, request_of},
    read::BaseChain,
};
use crate::netlink::Writer;

/// Elements per message. An element takes up to 100 bytes, and an attribute holds 64 KiB.
const ELEMENTS: usize = 500;
/// Bits of one type's number in that of a concatenation (nft's `TYPE_BITS`).
const TYPE_BITS: u32 = 6;

fn part(kind: u16, flags: u16, what: impl Into<String>, build: impl FnOnce(&mut Writer)) -> Part {
    Part::new(request(kind, flags, build), what)
}

pub(super) fn new_table(name: &str) -> Part {
    let mut p = part(kind::NEW_TABLE, NLM_F_CREATE, "the table", |w| {
        w.string(1, name).bytes(6, &comment(TABLE_COMMENT));
    });
    (p.option, p.module) = ("CONFIG_NF_TABLES and CONFIG_NF_TABLES_INET", "nf_tables");
    p
}

pub(in crate::firewall) fn delete_table(name: &str) -> Part {
    part(kind::DEL_TABLE, 0, "the table", |w| {
        w.string(1, name);
    })
}

/// Replaces the whole table. Creating it first lets the deletion succeed if there was none.
pub(super) fn rebuild(table: &NftTable) -> Vec<Part> {
    let mut out = vec![new_table(TABLE), delete_table(TABLE), new_table(TABLE)];
    for (i, (name, set)) in (1u32..).zip(&table.sets) {
        out.push(new_set(TABLE, name, i, set));
        fill(kind::NEW_ELEMENT, NLM_F_CREATE, name, set, &set.elements, &mut out);
    }
    for (name, chain) in &table.chains {
        out.push(new_chain(TABLE, name, chain));
        out.extend(chain.rules.iter().map(|r| new_rule(TABLE, name, r)));
    }
    out
}

/// Creates a table with one chain. The kernel removes it when the sending socket closes.
pub(in crate::firewall) fn owned_table(table: &str, name: &str, chain: &NftChain) -> Vec<Part> {
    let mut first = part(kind::NEW_TABLE, NLM_F_CREATE, format!("table {table}"), |w| {
        // NFTA_TABLE_FLAGS 2, NFT_TABLE_F_OWNER 2.
        w.string(1, table).be32(2, 2);
    });
    first.option = "CONFIG_NF_TABLES_INET of Linux 5.12 or newer";
    let mut out = vec![first, new_chain(table, name, chain)];
    out.extend(chain.rules.iter().map(|r| new_rule(table, name, r)));
    out
}

/// Creates a table without sets. With `replaces` it deletes the table of that name first.
pub(in crate::firewall) fn plain_table(table: &str, replaces: bool, chains: &[(&str, NftChain)]) -> Vec<Part> {
    let mut out = Vec::from_iter(replaces.then(|| delete_table(table)));
    out.push(new_table(table));
    for (name, chain) in chains {
        out.push(new_chain(table, name, chain));
        out.extend(chain.rules.iter().map(|r| new_rule(table, name, r)));
    }
    out
}

/// Changes only set elements.
pub(super) fn elements(changes: &[SetChange], table: &NftTable) -> Vec<Part> {
    let mut out = Vec::new();
    for change in changes {
        let Some(set) = table.sets.get(&change.set) else {
            continue;
        };
        if change.clear {
            out.push(part(kind::DEL_ELEMENT, 0, format!("set {}", change.set), |w| {
                w.string(1, TABLE).string(2, &change.set);
            }));
        }
        fill(kind::DEL_ELEMENT, 0, &change.set, set, &change.remove, &mut out);
        fill(kind::NEW_ELEMENT, NLM_F_CREATE, &change.set, set, &change.add, &mut out);
    }
    out
}

pub(super) fn new_set(table: &str, name: &str, id: u32, set: &NftSet) -> Part {
    let number = |fields: &[Field]| fields.iter().fold(0, |n, f| n << TYPE_BITS | f.number());
    part(kind::NEW_SET, NLM_F_CREATE, format!("set {name}"), |w| {
        // The id names the set within the transaction.
        w.string(1, table)
            .string(2, name)
            .be32(3, set.flags())
            .be32(4, number(&set.key))
            .be32(5, set.key_octets());
        if !set.value.is_empty() {
            w.be32(6, number(&set.value)).be32(7, set.value_octets());
        }
        if set.ranges && set.key.len() > 1 {
            // NFTA_SET_DESC_CONCAT: the length of each field.
            w.nest(9, |w| {
                w.nest(2, |w| {
                    for field in &set.key {
                        w.nest(1, |w| {
                            w.be32(1, field.length());
                        });
                    }
                });
            });
        }
        w.be32(10, id);
    })
}

fn fill(kind: u16, flags: u16, name: &str, set: &NftSet, elements: &Elements, out: &mut Vec<Part>) {
    let all: Vec<_> = elements.iter().collect();
    for chunk in all.chunks(ELEMENTS) {
        out.push(part(kind, flags, format!("elements of set {name}"), |w| {
            w.string(1, TABLE).string(2, name).nest(3, |w| {
                chunk.iter().for_each(|(key, value)| element(w, set, key, value));
            });
        }));
    }
}

/// `NFTA_SET_ELEM_KEY` 1, `_DATA` 2, `_FLAGS` 3, `_KEY_END` 10. A single-field range is a start element plus an
/// `NFT_SET_ELEM_INTERVAL_END` element one past its end, unless that would overflow.
fn element(w: &mut Writer, set: &NftSet, (first, last): &(Vec<u8>, Vec<u8>), value: &[u8]) {
    if set.ranges && set.key.len() == 1 {
        w.nest(1, |w| value_of(w, 1, first));
        let mut behind = last.clone();
        let carried = behind.iter_mut().rev().all(|b| {
            let (next, carry) = b.overflowing_add(1);
            *b = next;
            carry
        });
        if !carried {
            w.nest(1, |w| {
                value_of(w, 1, &behind);
                w.be32(3, 1);
            });
        }
        return;
    }
    w.nest(1, |w| {
        value_of(w, 1, first);
        if set.ranges {
            value_of(w, 10, last);
        }
        if !value.is_empty() {
            value_of(w, 2, value);
        }
    });
}

pub(super) fn new_chain(table: &str, name: &str, chain: &NftChain) -> Part {
    let mut p = part(kind::NEW_CHAIN, NLM_F_CREATE, format!("chain {name}"), |w| {
        w.string(1, table).string(3, name).nest(4, |w| {
            w.be32(1, chain.hook).bytes(2, &chain.priority.to_be_bytes());
        });
        // Policy: accept.
        w.be32(5, 1).string(7, chain.kind);
    });
    (p.option, p.module) = match chain.kind {
        "nat" => ("CONFIG_NFT_NAT", "nft_chain_nat"),
        _ => ("CONFIG_NF_TABLES_INET", "nf_tables"),
    };
    p
}

pub(super) fn new_rule(table: &str, chain: &str, rule: &NftRule) -> Part {
    let what = format!("the rule `{}`", rule.text);
    let mut p = part(kind::NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, what, |w| {
        // NFTA_RULE_EXPRESSIONS is a nested list; NFTA_RULE_USERDATA comes back as it was given.
        w.string(1, table)
            .string(2, chain)
            .nest(4, |w| rule.expressions.iter().for_each(|e| expression(w, e)))
            .bytes(7, &comment(&rule.comment));
    });
    let needs = rule.expressions.iter().rev().find_map(|e| match e {
        Expression::Masquerade => Some(("CONFIG_NFT_MASQ", "nft_masq")),
        Expression::Source(..) | Expression::Destination(..) | Expression::DestinationAddress(..) => {
            Some(("CONFIG_NFT_NAT", "nft_nat"))
        }
        Expression::WayBack(_) | Expression::DestinationType(_) => Some(("CONFIG_NFT_FIB_INET", "nft_fib_inet")),
        Expression::NoTrack | Expression::Flow(..) => Some(("CONFIG_NFT_CT", "nft_ct")),
        Expression::Socket(..) => Some(("CONFIG_NFT_SOCKET", "nft_socket")),
        _ => None,
    });
    (p.option, p.module) = needs.unwrap_or(("CONFIG_NF_TABLES", "nf_tables"));
    p
}

pub(in crate::firewall) fn delete_rule(chain: &BaseChain, handle: u64) -> Part {
    let request = request_of(chain.protocol, kind::DEL_RULE, 0, |w| {
        w.string(1, &chain.table)
            .string(2, &chain.name)
            .bytes(3, &handle.to_be_bytes());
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
    let flags = NLM_F_CREATE | after.map_or(0, |_| NLM_F_APPEND);
    let request = request_of(chain.protocol, kind::NEW_RULE, flags, |w| {
        w.string(1, &chain.table).string(2, &chain.name).nest(4, |w| {
            rule.matches.iter().for_each(|e| expression(w, e));
            if let Some(port) = rule.xt_udp_port {
                udp_match(w, port);
            }
            counter(w);
            expression(w, &Expression::Verdict(Verdict::Accept));
        });
        if rule.xt_udp_port.is_some() {
            // NFTA_RULE_COMPAT_PROTO, _FLAGS: the match asks which protocol the rule is about.
            w.nest(5, |w| {
                w.be32(1, libc::IPPROTO_UDP.cast_unsigned()).be32(2, 0);
            });
        }
        if let Some(handle) = after {
            w.bytes(6, &handle.to_be_bytes());
        }
        w.bytes(7, &comment(&rule.comment));
    });
    Part::new(request, "a rule")
}
