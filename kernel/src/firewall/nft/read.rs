//! Reading the table back.

use std::collections::BTreeMap;

use mesh::lower::ipvs::{
    Family,
    rules::nft::{ChainShape, Elements, ObservedNftTable, TableShape},
};
use nix::errno::Errno;

use super::message::{INET, TABLE, TABLE_COMMENT, attrs, comment_of, kind, request, request_of};
use crate::{
    firewall::FirewallError,
    netlink::{Answer, Attrs, NetlinkError, Socket, Writer},
};

/// `NFT_SET_INTERVAL`, `NFT_SET_CONCAT`.
const INTERVAL: u32 = 4;
const CONCAT: u32 = 128;

fn failed(what: &'static str) -> impl Fn(NetlinkError) -> FirewallError {
    move |source| FirewallError::Netlink {
        doing: "read",
        what: what.to_owned(),
        source,
    }
}

fn name_table(w: &mut Writer) {
    w.string(1, TABLE);
}

/// How to treat a table `inet netd` that lacks netd's comment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::firewall) enum Unmarked {
    Adopt,
    /// Fail with [`FirewallError::ForeignTable`], unless an older netd made the table.
    Refuse,
}

/// Lists the chains, rules or sets of a table. `chain` narrows a list of rules.
fn list(
    socket: &mut Socket,
    family: u8,
    kind: u16,
    table: &str,
    chain: Option<&str>,
) -> Result<Vec<Answer>, NetlinkError> {
    let mut answers = socket.dump(&request_of(family, kind, 0, |w| {
        w.string(1, table);
        if let Some(chain) = chain {
            w.string(2, chain);
        }
    }))?;
    // Older kernels do not filter dumps by table.
    answers.retain(|a| {
        attrs(a).string(1).as_deref() == Some(table) && (chain.is_none() || attrs(a).string(2).as_deref() == chain)
    });
    Ok(answers)
}

/// The comments of the rules of an `inet` table, in order. `None` if there is no such table.
pub(in crate::firewall) fn rule_comments(
    socket: &mut Socket,
    table: &str,
) -> Result<Option<Vec<String>>, FirewallError> {
    match socket.get(&request(kind::GET_TABLE, 0, |w| _ = w.string(1, table))) {
        Ok(_) => {}
        Err(e) if e.is(Errno::ENOENT) || e.is(Errno::EAFNOSUPPORT) => return Ok(None),
        Err(e) => return Err(failed("the table")(e)),
    }
    let rules = list(socket, INET, kind::GET_RULE, table, None).map_err(failed("rules"))?;
    let comment = |rule| attrs(rule).get(7).and_then(comment_of).unwrap_or_default().to_owned();
    Ok(Some(rules.iter().map(comment).collect()))
}

/// Reads table `inet netd`, if it exists.
pub(super) fn table(socket: &mut Socket, unmarked: Unmarked) -> Result<Option<ObservedNftTable>, FirewallError> {
    let ours = match socket.get(&request(kind::GET_TABLE, 0, name_table)) {
        Ok(t) => attrs(&t).get(6).and_then(comment_of) == Some(TABLE_COMMENT),
        Err(e) if e.is(Errno::ENOENT) || e.is(Errno::EAFNOSUPPORT) => return Ok(None),
        Err(e) => return Err(failed("the table")(e)),
    };
    let list = |socket: &mut Socket, kind, what| match list(socket, INET, kind, TABLE, None) {
        // It went away meanwhile; the transaction will notice.
        Err(e) if e.is(Errno::ENOENT) => Ok(Vec::new()),
        other => other.map_err(failed(what)),
    };
    let mut shape = TableShape::default();
    for c in list(socket, kind::GET_CHAIN, "chains")? {
        let c = attrs(&c);
        let hook = c.get(4).map(Attrs);
        let of_hook = |kind| hook.and_then(|h| h.be32(kind));
        let of_chain = ChainShape {
            kind: c.string(7).unwrap_or_default(),
            hook: of_hook(1).unwrap_or(u32::MAX),
            priority: of_hook(2).unwrap_or(0).cast_signed(),
            policy_drops: c.be32(5) == Some(0),
            rules: Vec::new(),
        };
        shape.chains.extend(c.string(3).map(|name| (name, of_chain)));
    }
    if !ours && unmarked == Unmarked::Refuse && !is_of_an_older_release(&shape) {
        let chains: Vec<String> = shape.chains.keys().map(|c| format!("chain {c}")).collect();
        return Err(FirewallError::ForeignTable {
            chains: chains.join(", "),
        });
    }
    for r in list(socket, kind::GET_RULE, "rules")? {
        let r = attrs(&r);
        let comment = r.get(7).and_then(comment_of).unwrap_or_default().to_owned();
        // Keep the kernel's rule order.
        if let Some(chain) = r.string(2).and_then(|c| shape.chains.get_mut(&c)) {
            chain.rules.push(comment);
        }
    }
    for s in list(socket, kind::GET_SET, "sets")? {
        let s = attrs(&s);
        let of_set = (s.be32(5).unwrap_or(0), s.be32(7).unwrap_or(0), s.be32(3).unwrap_or(0));
        shape.sets.extend(s.string(2).map(|name| (name, of_set)));
    }
    let mut elements = BTreeMap::new();
    for (name, (_, _, flags)) in &shape.sets {
        let list = request(kind::GET_ELEMENT, 0, |w| {
            w.string(1, TABLE).string(2, name);
        });
        let answers = match socket.dump(&list) {
            Err(e) if e.is(Errno::ENOENT) => Vec::new(),
            other => other.map_err(failed("elements"))?,
        };
        elements.insert(name.clone(), of_set(&answers, *flags));
    }
    Ok(Some(ObservedNftTable { shape, elements }))
}

/// Older releases made the table of the eBPF data path with these chains and without a comment.
fn is_of_an_older_release(shape: &TableShape) -> bool {
    let chains = ["tunnel", "spoof", "guard", "outside"];
    shape.chains.keys().all(|c| chains.contains(&c.as_str()))
}

fn of_set(answers: &[Answer], flags: u32) -> Elements {
    let mut out = Elements::new();
    let mut edges = Vec::new();
    for list in answers.iter().filter_map(|a| attrs(a).get(3)) {
        for (_, element) in Attrs(list) {
            let element = Attrs(element);
            let octets = |kind| element.get(kind).map(Attrs).and_then(|k| k.get(1)).map(<[u8]>::to_vec);
            let Some(key) = octets(1) else { continue };
            if flags & INTERVAL != 0 && flags & CONCAT == 0 {
                // An end sorts before a start at the same place.
                edges.push((key, element.be32(3).unwrap_or(0) & 1 == 0));
            } else {
                let last = octets(10).unwrap_or_else(|| key.clone());
                out.insert((key, last), octets(2).unwrap_or_default());
            }
        }
    }
    edges.sort_unstable();
    let mut open: Option<Vec<u8>> = None;
    for (key, is_start) in edges {
        if let Some(first) = open {
            out.insert((first, before(key.clone())), Vec::new());
        }
        open = is_start.then_some(key);
    }
    if let Some(first) = open {
        let last = vec![0xff; first.len()];
        out.insert((first, last), Vec::new());
    }
    out
}

/// The key minus one.
fn before(mut key: Vec<u8>) -> Vec<u8> {
    for b in key.iter_mut().rev() {
        let (next, borrow) = b.overflowing_sub(1);
        *b = next;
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

const IP: u8 = 2;
const IP6: u8 = 10;

impl BaseChain {
    pub(in crate::firewall) fn exists(&self, socket: &mut Socket) -> bool {
        let get = request_of(self.protocol, kind::GET_CHAIN, 0, |w| {
            w.string(1, &self.table).string(3, &self.name);
        });
        socket.get(&get).is_ok()
    }

    /// Lists the rules of `chain`, which is this chain or another in its table.
    pub(in crate::firewall) fn rules_of(&self, socket: &mut Socket, chain: &str) -> Result<Vec<Answer>, NetlinkError> {
        list(socket, self.protocol, kind::GET_RULE, &self.table, Some(chain))
    }

    /// `None` means both families.
    pub(in crate::firewall) fn family(&self) -> Option<Family> {
        match self.protocol {
            IP => Some(Family::V4),
            IP6 => Some(Family::V6),
            _ => None,
        }
    }

    /// nft's word for the family.
    pub(in crate::firewall) fn family_name(&self) -> &'static str {
        match self.protocol {
            IP => "ip",
            IP6 => "ip6",
            _ => "inet",
        }
    }

    /// Whether iptables-nft reads it.
    pub(in crate::firewall) fn is_of_iptables(&self) -> bool {
        self.protocol != INET && self.table == "filter" && self.name.chars().all(|c| c.is_ascii_uppercase())
    }
}

/// All chains on hooks of the IP families.
pub(in crate::firewall) fn base_chains(socket: &mut Socket) -> Result<Vec<BaseChain>, FirewallError> {
    // NFPROTO_UNSPEC: of all families.
    let every = request_of(0, kind::GET_CHAIN, 0, |_| {});
    let chains = socket.dump(&every).map_err(failed("chains beside those"))?;
    let base = |c: &Answer| {
        let protocol = *c.body.first().filter(|p| matches!(**p, INET | IP | IP6))?;
        let c = attrs(c);
        Some(BaseChain {
            protocol,
            table: c.string(1)?,
            name: c.string(3)?,
            kind: c.string(7)?,
            hook: Attrs(c.get(4)?).be32(1)?,
            policy_drops: c.be32(5) == Some(0),
        })
    };
    Ok(chains.iter().filter_map(base).collect())
}
