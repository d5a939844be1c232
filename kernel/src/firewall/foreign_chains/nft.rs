//! Other programs' chains in nf_tables, of families `ip`, `ip6` and `inet`.

use std::collections::BTreeSet;

use mesh::lower::ipvs::rules::{
    Transport,
    nft::{Comparison, Expression, Header, MetaKey},
};
use model::api::PortGuard;
use nix::errno::Errno;

use super::{
    AllowedTraffic, FORWARD, INPUT, Obstacle, PREROUTING, RequiredTraffic,
    admission::admits,
    chain_effect::{ForeignChain, ForeignRule, RuleEffect, judge},
    client_filters::Forwarding,
    condition, mark_of, nft_name_beside,
};
use crate::{
    firewall::{
        FirewallError,
        nft::{
            batch::{open, transact},
            encode::{AcceptRule, delete_rule, insert_rule},
            message::{TABLE, attrs, comment_of},
            read::{BaseChain, base_chains},
        },
    },
    netlink::{Answer, Attrs, NetlinkError, Socket},
};

/// Makes every chain allow `ways`, and adds failures to `obstacles`. Returns the number of writes.
pub(super) fn keep(ways: &RequiredTraffic, obstacles: &mut Vec<Obstacle>) -> Result<u64, FirewallError> {
    let Some((mut socket, chains)) = filter_chains([INPUT, FORWARD])? else {
        return Ok(0);
    };
    let mut writes = 0;
    for chain in chains {
        let mut wanted = ways.at(chain.hook, chain.family());
        match of_chain(&mut socket, &chain, &wanted) {
            Ok(wrote) => writes += u64::from(wrote),
            // The chain was deleted meanwhile. An event will announce any replacement.
            Err(e) if e.is(Errno::ENOENT) && !chain.exists(&mut socket) => {}
            Err(e) if e.is(Errno::EPERM) => {
                let mut read = |name: &str| rules(&mut socket, &chain, name);
                wanted.retain(|way| !admits(&chain.name, way, ways, &mut read).unwrap_or(false));
                obstacles.extend((!wanted.is_empty()).then(|| Obstacle::of_nft(&chain, &wanted, e)));
            }
            Err(e) => obstacles.push(Obstacle::of_nft(&chain, &wanted, e)),
        }
    }
    Ok(writes)
}

pub(super) fn refusing() -> Result<Vec<BaseChain>, FirewallError> {
    let Some((mut socket, mut chains)) = filter_chains([INPUT, FORWARD])? else {
        return Ok(Vec::new());
    };
    chains.retain(|chain| read_chain(&mut socket, chain).is_ok_and(|judged| judged.refuses));
    Ok(chains)
}

pub(super) fn port_guards(devices: &BTreeSet<String>) -> Result<Vec<PortGuard>, FirewallError> {
    let Some((mut socket, chains)) = filter_chains([PREROUTING, FORWARD])? else {
        return Ok(Vec::new());
    };
    let mut guards = Vec::new();
    for base in &chains {
        let mut read = |name: &str| rules(&mut socket, base, name).map(|rules| (name.to_owned(), rules));
        // The chain may be gone by now.
        if let Ok(mut table) = Forwarding::read(&base.name, &mut read) {
            if base.hook == PREROUTING {
                table.omit_unread_refusals();
            }
            table.close_allow_list(base.policy_drops);
            guards.extend(table.guards(base.family(), devices, &|name| nft_name_beside(base, name)));
        }
    }
    Ok(guards)
}

/// Other programs' filter chains at these hooks; `None` on a kernel without nf_tables.
fn filter_chains(hooks: [u32; 2]) -> Result<Option<(Socket, Vec<BaseChain>)>, FirewallError> {
    let Ok(mut socket) = open() else { return Ok(None) };
    let mut chains = match base_chains(&mut socket) {
        Err(FirewallError::Netlink { source, .. }) if source.refusal().is_some() => return Ok(None),
        other => other?,
    };
    chains.retain(|chain| chain.table != TABLE && chain.kind == "filter" && hooks.contains(&chain.hook));
    Ok(Some((socket, chains)))
}

fn of_chain(socket: &mut Socket, chain: &BaseChain, wanted: &[AllowedTraffic]) -> Result<bool, NetlinkError> {
    transact(socket, |socket, _| {
        let judged = read_chain(socket, chain)?;
        let wanted = if judged.refuses { wanted } else { &[] };
        if judged.has(wanted) {
            return Ok(Vec::new());
        }
        let gone = judged.ours.iter().map(|handle| delete_rule(chain, *handle));
        // Reversed, because each rule is inserted at the same position.
        let new = wanted
            .iter()
            .rev()
            .map(|way| insert_rule(chain, &rule(chain, way), judged.after));
        Ok(gone.chain(new).collect())
    })
}

fn read_chain(socket: &mut Socket, chain: &BaseChain) -> Result<ForeignChain, NetlinkError> {
    let mut read = |name: &str| rules(socket, chain, name);
    let base = read(&chain.name)?;
    judge(&base, chain.policy_drops, |r| r.comment.is_some(), &mut read)
}

/// Reads a chain's rules, keeping only netd's comments.
fn rules(socket: &mut Socket, of: &BaseChain, name: &str) -> Result<Vec<ForeignRule>, NetlinkError> {
    Ok(of.rules_of(socket, name)?.iter().filter_map(parse).collect())
}

fn parse(answer: &Answer) -> Option<ForeignRule> {
    let rule = attrs(answer);
    let mut out = ForeignRule {
        handle: u64::from_be_bytes(*rule.get(3)?.first_chunk()?),
        always: true,
        conditions: condition::of_expressions(Attrs(rule.get(4).unwrap_or_default())),
        verdict: RuleEffect::Next,
        comment: rule.get(7).and_then(comment_of).and_then(mark_of),
    };
    for (_, expression) in Attrs(rule.get(4).unwrap_or_default()) {
        let expression = Attrs(expression);
        let data = Attrs(expression.get(2).unwrap_or_default());
        match expression.string(1)?.as_str() {
            "counter" | "log" | "notrack" | "bitwise" | "byteorder" | "meta" | "payload" | "ct" | "fib" | "rt" => {}
            "immediate" => out.verdict = verdict(data).unwrap_or(out.verdict),
            "reject" => out.verdict = RuleEffect::Refuse,
            // NFTA_MATCH_NAME 1, _INFO 3: a comment of iptables' matches everything.
            "match" if data.string(1).as_deref() == Some("comment") => {
                let text = data.get(3).unwrap_or_default();
                let text = text.split(|b| *b == 0).next().unwrap_or_default();
                out.comment = out.comment.or_else(|| mark_of(std::str::from_utf8(text).ok()?));
            }
            // NFTA_TARGET_NAME 1.
            "target" => out.verdict = target(&data.string(1).unwrap_or_default()),
            "queue" | "synproxy" | "tproxy" => out.verdict = RuleEffect::Elsewhere,
            // Comparisons and unknown expressions.
            name => {
                out.always = false;
                // A verdict map (NFTA_LOOKUP_DREG 3 is the verdict register) decides for the keys that it holds.
                if name == "lookup" && data.be32(3) == Some(0) {
                    out.verdict = RuleEffect::Elsewhere;
                }
            }
        }
    }
    Some(out)
}

/// What a target of iptables does.
pub(super) fn target(name: &str) -> RuleEffect {
    match name {
        "REJECT" | "DROP" => RuleEffect::Refuse,
        "ACCEPT" | "NFQUEUE" | "QUEUE" | "SYNPROXY" | "TPROXY" => RuleEffect::Elsewhere,
        _ => RuleEffect::Next,
    }
}

/// `NFTA_IMMEDIATE_DREG` 1 (0: the verdict), `_DATA` 2; `NFTA_DATA_VERDICT` 2; `NFTA_VERDICT_CODE` 1, `_CHAIN` 2.
fn verdict(immediate: Attrs<'_>) -> Option<RuleEffect> {
    if immediate.be32(1) != Some(0) {
        return None;
    }
    let verdict = Attrs(Attrs(immediate.get(2)?).get(2)?);
    let chain = || verdict.string(2);
    // NF_DROP, NF_ACCEPT; NFT_CONTINUE, _BREAK, _JUMP, _GOTO, _RETURN.
    Some(match verdict.be32(1)?.cast_signed() {
        0 => RuleEffect::Refuse,
        1 => RuleEffect::Accept,
        -1 | -2 => RuleEffect::Next,
        -3 => RuleEffect::Jump(chain()?),
        -4 => RuleEffect::Goto(chain()?),
        -5 => RuleEffect::Return,
        _ => RuleEffect::Elsewhere,
    })
}

/// An accepting rule in the form that iptables-nft writes and reads: one that it cannot read would make it refuse the table.
fn rule(chain: &BaseChain, way: &AllowedTraffic) -> AcceptRule {
    let equal = |bytes: &[u8]| Expression::Compare(0, Comparison::Is, bytes.to_vec());
    let (key, value) = match way {
        AllowedTraffic::From(prefix) => (MetaKey::In, equal(prefix.as_bytes())),
        AllowedTraffic::To(prefix) => (MetaKey::Out, equal(prefix.as_bytes())),
        AllowedTraffic::Tunnel(_) => (MetaKey::Transport, equal(&[Transport::Udp.number()])),
    };
    let mut rule = AcceptRule {
        matches: vec![Expression::Meta(key, 0), value],
        xt_udp_port: None,
        comment: way.mark(),
    };
    if let AllowedTraffic::Tunnel(port) = way {
        if chain.is_of_iptables() {
            rule.xt_udp_port = Some(*port);
        } else {
            let destination_port = Expression::Payload {
                header: Header::Transport,
                offset: 2,
                length: 2,
                to: 0,
            };
            rule.matches.extend([destination_port, equal(&port.to_be_bytes())]);
        }
    }
    rule
}
