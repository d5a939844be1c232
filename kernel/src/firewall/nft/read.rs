//! Reads nf_tables: netd's own table, to compare it with the wanted one, and the base chains of other
//! programs.
//!
//! Of netd's rules only the comments are read, since a comment identifies its rule.

use std::collections::BTreeMap;

use mesh::{
    Family,
    rules::nft::{ChainShape, Elements, ObservedNftTable, TableShape},
};
use nix::errno::Errno;

use super::{
    OwnTable,
    message::{TABLE_COMMENT, attrs, comment_of, kind, request_of},
    uapi::*,
};
use crate::{
    firewall::FirewallError,
    netlink::{Answer, Attrs, NetlinkError, Socket},
};

fn read_error(what: &'static str) -> impl Fn(NetlinkError) -> FirewallError {
    move |source| FirewallError::Netlink {
        doing: "read",
        what: what.to_owned(),
        source,
    }
}

/// How to treat a table `inet netd` that lacks netd's comment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::firewall) enum Unmarked {
    Adopt,
    /// Fail with [`FirewallError::ForeignTable`], unless the table has no chains.
    Refuse,
}

/// Lists the chains, rules or sets of a table. `chain` narrows a list of rules.
fn list_objects(
    socket: &mut Socket,
    family: u8,
    kind: u16,
    table: &str,
    chain: Option<&str>,
) -> Result<Vec<Answer>, NetlinkError> {
    // Chains and sets name their table under the same attribute number as rules.
    let mut answers = socket.dump(&request_of(family, kind, 0, |writer| {
        writer.string(NFTA_RULE_TABLE, table);
        if let Some(chain) = chain {
            writer.string(NFTA_RULE_CHAIN, chain);
        }
    }))?;
    // Older kernels do not filter dumps by table.
    answers.retain(|answer| {
        attrs(answer).string(NFTA_RULE_TABLE).as_deref() == Some(table)
            && (chain.is_none() || attrs(answer).string(NFTA_RULE_CHAIN).as_deref() == chain)
    });
    Ok(answers)
}

/// Reads one of netd's tables, if it exists.
pub(super) fn table(
    socket: &mut Socket,
    table: OwnTable,
    unmarked: Unmarked,
) -> Result<Option<ObservedNftTable>, FirewallError> {
    let get = request_of(table.protocol(), kind::GET_TABLE, 0, |writer| {
        _ = writer.string(NFTA_TABLE_NAME, table.name())
    });
    let answer = match socket.get(&get) {
        Ok(answer) => answer,
        Err(e) if e.is(Errno::ENOENT) || e.is(Errno::EAFNOSUPPORT) => return Ok(None),
        Err(e) => return Err(read_error("the table")(e)),
    };
    let is_marked = attrs(&answer).get(NFTA_TABLE_USERDATA).and_then(comment_of) == Some(TABLE_COMMENT);
    let flags = attrs(&answer).be32(NFTA_TABLE_FLAGS).unwrap_or(0);

    let mut shape = TableShape {
        is_dormant: flags & NFT_TABLE_F_DORMANT != 0,
        ..TableShape::default()
    };
    read_chains(socket, table, &mut shape)?;
    if !is_marked && unmarked == Unmarked::Refuse && !shape.chains.is_empty() {
        let chains: Vec<String> = shape.chains.keys().map(|chain| format!("chain {chain}")).collect();
        return Err(FirewallError::ForeignTable {
            chains: chains.join(", "),
        });
    }

    read_rules(socket, table, &mut shape)?;
    read_sets(socket, table, &mut shape)?;
    let mut elements = BTreeMap::new();
    for (name, (_, _, flags)) in &shape.sets {
        elements.insert(name.clone(), read_elements(socket, table, name, *flags)?);
    }
    Ok(Some(ObservedNftTable { shape, elements }))
}

/// Adds the chains of netd's table to `shape`, without their rules.
fn read_chains(socket: &mut Socket, table: OwnTable, shape: &mut TableShape) -> Result<(), FirewallError> {
    for answer in list_own(socket, table, kind::GET_CHAIN, "chains")? {
        let chain = attrs(&answer);
        if let Some(name) = chain.string(NFTA_CHAIN_NAME) {
            shape.chains.insert(name, parse_chain_shape(chain));
        }
    }
    Ok(())
}

/// Adds each rule's comment to its chain in `shape`, in the kernel's order.
fn read_rules(socket: &mut Socket, table: OwnTable, shape: &mut TableShape) -> Result<(), FirewallError> {
    for answer in list_own(socket, table, kind::GET_RULE, "rules")? {
        let rule = attrs(&answer);
        let comment = rule.get(NFTA_RULE_USERDATA).and_then(comment_of).unwrap_or_default();
        if let Some(chain) = rule
            .string(NFTA_RULE_CHAIN)
            .and_then(|name| shape.chains.get_mut(&name))
        {
            chain.rules.push(comment.to_owned());
        }
    }
    Ok(())
}

/// Adds the definitions of the sets of netd's table to `shape`.
fn read_sets(socket: &mut Socket, table: OwnTable, shape: &mut TableShape) -> Result<(), FirewallError> {
    for answer in list_own(socket, table, kind::GET_SET, "sets")? {
        let set = attrs(&answer);
        let Some(name) = set.string(NFTA_SET_NAME) else {
            continue;
        };
        let key_len = set.be32(NFTA_SET_KEY_LEN).unwrap_or(0);
        let value_len = set.be32(NFTA_SET_DATA_LEN).unwrap_or(0);
        let flags = set.be32(NFTA_SET_FLAGS).unwrap_or(0);
        shape.sets.insert(name, (key_len, value_len, flags));
    }
    Ok(())
}

/// Reads the elements of the set `name`, which has these `flags`.
pub(in crate::firewall) fn read_elements(
    socket: &mut Socket,
    table: OwnTable,
    name: &str,
    flags: u32,
) -> Result<Elements, FirewallError> {
    let list = request_of(table.protocol(), kind::GET_ELEMENT, 0, |writer| {
        writer
            .string(NFTA_SET_ELEM_LIST_TABLE, table.name())
            .string(NFTA_SET_ELEM_LIST_SET, name);
    });
    let answers = match socket.dump(&list) {
        // The set was deleted after it had been listed.
        Err(e) if e.is(Errno::ENOENT) => Vec::new(),
        other => other.map_err(read_error("elements"))?,
    };
    Ok(parse_elements(&answers, flags))
}

/// Lists the chains, rules or sets of netd's table. `what` names them in an error.
fn list_own(socket: &mut Socket, table: OwnTable, kind: u16, what: &'static str) -> Result<Vec<Answer>, FirewallError> {
    match list_objects(socket, table.protocol(), kind, table.name(), None) {
        // The table was deleted meanwhile; the transaction will notice.
        Err(e) if e.is(Errno::ENOENT) => Ok(Vec::new()),
        other => other.map_err(read_error(what)),
    }
}

fn parse_chain_shape(chain: Attrs<'_>) -> ChainShape {
    let hook = Attrs(chain.get(NFTA_CHAIN_HOOK).unwrap_or_default());
    ChainShape {
        kind: chain.string(NFTA_CHAIN_TYPE).unwrap_or_default(),
        hook: hook.be32(NFTA_HOOK_HOOKNUM).unwrap_or(u32::MAX),
        priority: hook.be32(NFTA_HOOK_PRIORITY).unwrap_or(0).cast_signed(),
        policy_drops: chain.be32(NFTA_CHAIN_POLICY) == Some(NF_DROP),
        rules: Vec::new(),
    }
}

/// Parses the elements of a set with these `flags`. The kernel stores a single-field range as two bounds,
/// its start and one past its end, which are paired here.
fn parse_elements(answers: &[Answer], flags: u32) -> Elements {
    let stores_bounds = flags & NFT_SET_INTERVAL != 0 && flags & NFT_SET_CONCAT == 0;
    let mut elements = Elements::new();
    let mut bounds = Vec::new();
    for list in answers
        .iter()
        .filter_map(|answer| attrs(answer).get(NFTA_SET_ELEM_LIST_ELEMENTS))
    {
        for (_, element) in Attrs(list) {
            let element = Attrs(element);
            let value = |kind| Attrs(element.get(kind)?).get(NFTA_DATA_VALUE).map(<[u8]>::to_vec);
            let Some(key) = value(NFTA_SET_ELEM_KEY) else { continue };
            if stores_bounds {
                let is_start = element.be32(NFTA_SET_ELEM_FLAGS).unwrap_or(0) & NFT_SET_ELEM_INTERVAL_END == 0;
                bounds.push((key, is_start));
            } else {
                let last = value(NFTA_SET_ELEM_KEY_END).unwrap_or_else(|| key.clone());
                elements.insert((key, last), value(NFTA_SET_ELEM_DATA).unwrap_or_default());
            }
        }
    }

    insert_ranges(&mut elements, bounds);
    elements
}

/// Pairs `bounds` into inclusive ranges. Each bound is a key, and whether a range starts there.
fn insert_ranges(elements: &mut Elements, mut bounds: Vec<(Vec<u8>, bool)>) {
    // An end sorts before a start with the same key.
    bounds.sort_unstable();
    let mut range_start: Option<Vec<u8>> = None;
    for (key, is_start) in bounds {
        if let Some(first) = range_start {
            elements.insert((first, previous_key(key.clone())), Vec::new());
        }
        range_start = is_start.then_some(key);
    }
    // A range that reaches the highest key has no end.
    if let Some(first) = range_start {
        let last = vec![0xff; first.len()];
        elements.insert((first, last), Vec::new());
    }
}

/// Subtracts one from a big-endian key.
fn previous_key(mut key: Vec<u8>) -> Vec<u8> {
    for byte in key.iter_mut().rev() {
        let (next, borrow) = byte.overflowing_sub(1);
        *byte = next;
        if !borrow {
            break;
        }
    }
    key
}

/// A chain on a hook, of whichever table.
pub(in crate::firewall) struct BaseChain {
    /// `NFPROTO_*`.
    pub(in crate::firewall) protocol: u8,
    pub(in crate::firewall) table: String,
    pub(in crate::firewall) name: String,
    /// `filter`, `nat` or `route`.
    pub(in crate::firewall) kind: String,
    pub(in crate::firewall) hook: u32,
    pub(in crate::firewall) policy_drops: bool,
}

impl BaseChain {
    pub(in crate::firewall) fn exists(&self, socket: &mut Socket) -> bool {
        let get = request_of(self.protocol, kind::GET_CHAIN, 0, |writer| {
            writer
                .string(NFTA_CHAIN_TABLE, &self.table)
                .string(NFTA_CHAIN_NAME, &self.name);
        });
        socket.get(&get).is_ok()
    }

    /// Lists the rules of `chain`, which is this chain or another in its table.
    pub(in crate::firewall) fn rules_of(&self, socket: &mut Socket, chain: &str) -> Result<Vec<Answer>, NetlinkError> {
        list_objects(socket, self.protocol, kind::GET_RULE, &self.table, Some(chain))
    }

    /// Returns the chain's IP family, or `None` if it sees both.
    pub(in crate::firewall) fn family(&self) -> Option<Family> {
        match self.protocol {
            NFPROTO_IPV4 => Some(Family::V4),
            NFPROTO_IPV6 => Some(Family::V6),
            _ => None,
        }
    }

    /// nft's word for the family.
    pub(in crate::firewall) fn family_name(&self) -> &'static str {
        match self.protocol {
            NFPROTO_IPV4 => "ip",
            NFPROTO_IPV6 => "ip6",
            _ => "inet",
        }
    }

    /// Whether the chain looks like one of iptables-nft. That program has a table `filter` for each family, with
    /// chains such as `INPUT`.
    pub(in crate::firewall) fn is_of_iptables(&self) -> bool {
        self.protocol != NFPROTO_INET
            && self.table == "filter"
            && self.name.chars().all(|letter| letter.is_ascii_uppercase())
    }
}

/// All chains on hooks of the IP families.
pub(in crate::firewall) fn base_chains(socket: &mut Socket) -> Result<Vec<BaseChain>, FirewallError> {
    let dump_request = request_of(NFPROTO_UNSPEC, kind::GET_CHAIN, 0, |_| {});
    let chains = socket.dump(&dump_request).map_err(read_error("chains beside those"))?;
    Ok(chains.iter().filter_map(parse_base_chain).collect())
}

/// Returns `None` for a chain without a hook, or of another family.
fn parse_base_chain(answer: &Answer) -> Option<BaseChain> {
    let protocol = *answer.body.first()?;
    if !matches!(protocol, NFPROTO_INET | NFPROTO_IPV4 | NFPROTO_IPV6) {
        return None;
    }
    let chain = attrs(answer);
    Some(BaseChain {
        protocol,
        table: chain.string(NFTA_CHAIN_TABLE)?,
        name: chain.string(NFTA_CHAIN_NAME)?,
        kind: chain.string(NFTA_CHAIN_TYPE)?,
        hook: Attrs(chain.get(NFTA_CHAIN_HOOK)?).be32(NFTA_HOOK_HOOKNUM)?,
        policy_drops: chain.be32(NFTA_CHAIN_POLICY) == Some(NF_DROP),
    })
}
