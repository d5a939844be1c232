//! Reads and edits other programs' chains in nf_tables, of the families `ip`, `ip6` and `inet`.
//!
//! This includes the tables of iptables-nft, whose rules embed iptables matches and targets. The parent
//! module explains why netd adds accept rules to them.

use std::collections::{BTreeMap, BTreeSet};

use mesh::rules::{
    Transport,
    nft::{
        Expression, Header, MetaKey,
        clause::{DESTINATION_PORT, equal, load},
    },
};
use model::api::PortGuard;
use nix::errno::Errno;

use super::{
    AllowedTraffic, FORWARD, INPUT, Obstacle, PREROUTING, RequiredTraffic, USER_CHAIN,
    admission::admits,
    chain_effect::{ForeignChain, ForeignRule, RuleEffect, analyze_chain, hide_catch_all},
    client_filters::Forwarding,
    condition::{self, Condition, DeviceName},
    mark_of, nft_name_beside,
    redirects::{self, Redirect},
    user_chain::{FinalDrop, plan_copies, selects_swarm_bridge},
};
use crate::{
    firewall::{
        FirewallError, OwnTable,
        nft::{
            batch::{open, transact},
            encode::{AcceptRule, EncodedRule, delete_rule, insert_encoded_rule, insert_rule},
            expression::{write_counter, write_expression},
            message::{attrs, comment_of},
            read::{BaseChain, base_chains},
            uapi::*,
        },
    },
    netlink::{Answer, Attrs, NetlinkError, Socket, Writer},
};

/// Makes every chain allow `required`, and adds failures to `obstacles`. Returns the number of writes.
pub(super) fn ensure_accept_rules(
    required: &RequiredTraffic,
    obstacles: &mut Vec<Obstacle>,
) -> Result<u64, FirewallError> {
    let Some((mut socket, chains)) = foreign_chains("filter", [INPUT, FORWARD])? else {
        return Ok(0);
    };

    let mut writes = 0;
    for chain in chains {
        let mut wanted = required.required_at(chain.hook, chain.family());
        // The copies come first, so that they are in place before a final drop begins to hold.
        if chain.hook == FORWARD {
            match update_copies(&mut socket, &chain, &required.devices) {
                Ok(wrote) => writes += u64::from(wrote),
                Err(e) if e.is(Errno::ENOENT) && !chain.exists(&mut socket) => {}
                Err(e) => obstacles.push(Obstacle::of_nft(&chain, &wanted, e)),
            }
        }
        match update_chain(&mut socket, &chain, &wanted, required.yields_to_user_chain) {
            Ok(wrote) => writes += u64::from(wrote),
            // The chain was deleted meanwhile. An event will announce any replacement.
            Err(e) if e.is(Errno::ENOENT) && !chain.exists(&mut socket) => {}
            // Another program owns the table. Report only the traffic that its own rules do not admit.
            Err(e) if e.is(Errno::EPERM) => {
                let mut read = |name: &str| read_rules(&mut socket, &chain, name);
                wanted.retain(|traffic| !admits(&chain.name, traffic, required, &mut read).unwrap_or(false));
                if !wanted.is_empty() {
                    obstacles.push(Obstacle::of_nft(&chain, &wanted, e));
                }
            }
            Err(e) => obstacles.push(Obstacle::of_nft(&chain, &wanted, e)),
        }
    }
    Ok(writes)
}

/// Lists the chains that refuse whatever their rules do not accept.
pub(super) fn chains_refusing_by_default() -> Result<Vec<BaseChain>, FirewallError> {
    let Some((mut socket, mut chains)) = foreign_chains("filter", [INPUT, FORWARD])? else {
        return Ok(Vec::new());
    };
    chains.retain(|chain| analyze_base_chain(&mut socket, chain, false).is_ok_and(|analysis| analysis.refuses));
    Ok(chains)
}

/// Lists the final drops in `DOCKER-USER`.
pub(super) fn final_drops() -> Result<Vec<FinalDrop>, FirewallError> {
    let Some((mut socket, chains)) = foreign_chains("filter", [FORWARD])? else {
        return Ok(Vec::new());
    };

    let mut drops = Vec::new();
    for base in &chains {
        let found = analyze_base_chain(&mut socket, base, false)
            .and_then(|forward| FinalDrop::find(&forward, USER_CHAIN, &mut |name| read_rules(&mut socket, base, name)));
        drops.extend(found.map_err(|source| FirewallError::Netlink {
            doing: "read",
            what: nft_name_beside(base, &base.name),
            source,
        })?);
    }
    Ok(drops)
}

/// Returns the clients that foreign chains keep from published ports, if they arrive on one of `devices`.
pub(super) fn port_guards(devices: &BTreeSet<String>) -> Result<Vec<PortGuard>, FirewallError> {
    let Some((mut socket, chains)) = foreign_chains("filter", [PREROUTING, FORWARD])? else {
        return Ok(Vec::new());
    };

    let mut guards = Vec::new();
    for base in &chains {
        // The chain may be gone by now.
        if let Ok(table) = read_chain_tree(&mut socket, base) {
            guards.extend(table.guards(base.family(), devices, &|name| nft_name_beside(base, name)));
        }
    }
    Ok(guards)
}

/// Reads the foreign chains that a client's packet passes.
pub(super) fn read_forwarding() -> Result<Vec<(BaseChain, Forwarding)>, FirewallError> {
    let Some((mut socket, chains)) = foreign_chains("filter", [PREROUTING, FORWARD])? else {
        return Ok(Vec::new());
    };

    let mut tables = Vec::new();
    for base in chains {
        let table = read_chain_tree(&mut socket, &base).map_err(|source| FirewallError::Netlink {
            doing: "read",
            what: nft_name_beside(&base, &base.name),
            source,
        })?;
        tables.push((base, table));
    }
    Ok(tables)
}

pub(super) fn find_redirects() -> Vec<Redirect> {
    let Ok(Some((mut socket, chains))) = foreign_chains("nat", [PREROUTING]) else {
        return Vec::new();
    };

    let mut found = Vec::new();
    for base in &chains {
        if let Ok(table) = read_chain_tree(&mut socket, base) {
            found.extend(redirects::list(&table, |name| nft_name_beside(base, name)));
        }
    }
    found
}

/// Reads `base`, and the chains that it leads to.
fn read_chain_tree(socket: &mut Socket, base: &BaseChain) -> Result<Forwarding, NetlinkError> {
    let mut read = |name: &str| read_rules(socket, base, name).map(|rules| (name.to_owned(), rules));
    let mut table = Forwarding::read(&base.name, &mut read)?;
    if base.hook == PREROUTING {
        table.omit_unknown_refusals();
    }
    table.close_allow_list(base.policy_drops);
    Ok(table)
}

/// Other programs' chains of this kind at these hooks; `None` on a kernel without nf_tables.
fn foreign_chains<const N: usize>(
    kind: &str,
    hooks: [u32; N],
) -> Result<Option<(Socket, Vec<BaseChain>)>, FirewallError> {
    let Ok(mut socket) = open() else { return Ok(None) };
    let mut chains = match base_chains(&mut socket) {
        Err(FirewallError::Netlink { source, .. }) if source.refusal().is_some() => return Ok(None),
        other => other?,
    };
    chains.retain(|chain| {
        let is_ours = OwnTable::find(chain.protocol, &chain.table).is_some();
        !is_ours && chain.kind == kind && hooks.contains(&chain.hook)
    });
    Ok(Some((socket, chains)))
}

/// Gives `chain` the `wanted` rules if it refuses by default, and none otherwise. Returns whether it wrote.
fn update_chain(
    socket: &mut Socket,
    chain: &BaseChain,
    wanted: &[AllowedTraffic],
    yields_to_user_chain: bool,
) -> Result<bool, NetlinkError> {
    transact(socket, |socket, _| {
        let analysis = analyze_base_chain(socket, chain, yields_to_user_chain)?;
        let wanted = analysis.needed(wanted);
        if analysis.has(wanted) {
            return Ok(Vec::new());
        }

        let deletions = analysis
            .ours
            .iter()
            .map(|handle| delete_rule(chain, &chain.name, *handle));
        // Reversed, because each rule is inserted at the same position.
        let insertions = wanted
            .iter()
            .rev()
            .map(|traffic| insert_rule(chain, &accept_rule(chain, traffic), analysis.after));
        Ok(deletions.chain(insertions).collect())
    })
}

/// Gives `DOCKER-USER` in the table of `base` its copies for the devices with these `prefixes`. Returns whether it wrote.
fn update_copies(socket: &mut Socket, base: &BaseChain, prefixes: &[String]) -> Result<bool, NetlinkError> {
    transact(socket, |socket, _| {
        let mut rules = Vec::new();
        let mut expressions = BTreeMap::new();
        let answers = base.rules_of(socket, USER_CHAIN)?;
        for (rule, answer) in answers.iter().filter_map(|answer| Some((parse_rule(answer)?, answer))) {
            expressions.insert(
                rule.handle,
                attrs(answer).get(NFTA_RULE_EXPRESSIONS).unwrap_or_default(),
            );
            rules.push(rule);
        }

        let copy_for = |rule: &ForeignRule, prefix: &str| copy_expressions(Attrs(expressions[&rule.handle]), prefix);
        let mut read = |name: &str| read_rules(socket, base, name);
        let Some(plan) = plan_copies(&rules, prefixes, |rule| copy_for(rule, ""), &mut read)? else {
            return Ok(Vec::new());
        };

        let deletions = plan.removed.iter().map(|handle| delete_rule(base, USER_CHAIN, *handle));
        // Reversed, because the copies of one rule are inserted at the same position.
        let insertions = plan.added.iter().rev().map(|copy| {
            let protocol = copy.original.conditions.iter().find_map(|condition| match condition {
                Condition::Protocol(number) => Some(*number),
                _ => None,
            });
            let rule = EncodedRule {
                expressions: copy_for(copy.original, copy.prefix),
                protocol,
                comment: &copy.comment,
            };
            insert_encoded_rule(base, USER_CHAIN, &rule, Some(copy.original.handle))
        });
        Ok(deletions.chain(insertions).collect())
    })
}

/// Copies a rule's expressions with `prefix` in place of Swarm's bridge, a new counter, and no comment.
fn copy_expressions(expressions: Attrs<'_>, prefix: &str) -> Vec<u8> {
    let mut copy = Writer::default();
    let mut has_loaded_device = false;
    for (kind, bytes) in expressions {
        let expression = Attrs(bytes);
        let name = expression.string(NFTA_EXPR_NAME).unwrap_or_default();
        let data = Attrs(expression.get(NFTA_EXPR_DATA).unwrap_or_default());
        let device = DeviceName {
            prefix: condition::data_value(data, NFTA_CMP_DATA).to_vec(),
            negated: data.be32(NFTA_CMP_OP) != Some(NFT_CMP_EQ),
        };

        match name.as_str() {
            "counter" => write_counter(&mut copy),
            "match" if data.string(NFTA_MATCH_NAME).as_deref() == Some("comment") => {}
            "cmp" if has_loaded_device && selects_swarm_bridge(&device) => {
                write_expression(&mut copy, &equal(prefix.as_bytes()));
            }
            _ => {
                copy.nest(kind, |writer| writer.0.extend_from_slice(bytes));
            }
        }
        has_loaded_device =
            name == "meta" && matches!(data.be32(NFTA_META_KEY), Some(NFT_META_IIFNAME | NFT_META_OIFNAME));
    }
    copy.0
}

fn analyze_base_chain(
    socket: &mut Socket,
    chain: &BaseChain,
    yields_to_user_chain: bool,
) -> Result<ForeignChain, NetlinkError> {
    let mut read = |name: &str| {
        let mut rules = read_rules(socket, chain, name)?;
        if yields_to_user_chain && name == USER_CHAIN {
            hide_catch_all(&mut rules);
        }
        Ok::<_, NetlinkError>(rules)
    };
    let base = read(&chain.name)?;
    analyze_chain(&base, chain.policy_drops, |rule| rule.comment.is_some(), &mut read)
}

/// Reads a chain's rules, keeping only netd's comments.
fn read_rules(socket: &mut Socket, base: &BaseChain, name: &str) -> Result<Vec<ForeignRule>, NetlinkError> {
    Ok(base.rules_of(socket, name)?.iter().filter_map(parse_rule).collect())
}

fn parse_rule(answer: &Answer) -> Option<ForeignRule> {
    let rule = attrs(answer);
    let mut parsed = ForeignRule {
        handle: u64::from_be_bytes(*rule.get(NFTA_RULE_HANDLE)?.first_chunk()?),
        always: true,
        conditions: condition::parse_expressions(Attrs(rule.get(NFTA_RULE_EXPRESSIONS).unwrap_or_default())),
        verdict: RuleEffect::Next,
        comment: rule.get(NFTA_RULE_USERDATA).and_then(comment_of).and_then(mark_of),
    };

    let mut loaded_port = None;
    for (_, expression) in Attrs(rule.get(NFTA_RULE_EXPRESSIONS).unwrap_or_default()) {
        let expression = Attrs(expression);
        let data = Attrs(expression.get(NFTA_EXPR_DATA).unwrap_or_default());
        match expression.string(NFTA_EXPR_NAME)?.as_str() {
            "counter" | "log" | "notrack" | "bitwise" | "byteorder" | "meta" | "payload" | "ct" | "fib" | "rt" => {}
            "immediate" => {
                parsed.verdict = parse_verdict(data).unwrap_or(parsed.verdict);
                loaded_port = condition::data_value(data, NFTA_IMMEDIATE_DATA).first_chunk().copied();
            }
            "redir" => parsed.verdict = RuleEffect::Redirect(loaded_port.map_or(0, u16::from_be_bytes)),
            "reject" => parsed.verdict = RuleEffect::Refuse,
            // iptables stores a comment as a match that every packet passes.
            "match" if data.string(NFTA_MATCH_NAME).as_deref() == Some("comment") => {
                let text = data.get(NFTA_MATCH_INFO).unwrap_or_default();
                let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
                parsed.comment = parsed.comment.or_else(|| mark_of(std::str::from_utf8(text).ok()?));
            }
            "target" => {
                let name = data.string(NFTA_TARGET_NAME).unwrap_or_default();
                parsed.verdict = target_effect(&name, data.get(NFTA_TARGET_INFO).unwrap_or_default());
            }
            "queue" | "synproxy" | "tproxy" => parsed.verdict = RuleEffect::Elsewhere,
            // Comparisons and unknown expressions.
            name => {
                parsed.always = false;
                // A verdict map decides for the keys that it holds.
                if name == "lookup" && data.be32(NFTA_LOOKUP_DREG) == Some(NFT_REG_VERDICT) {
                    parsed.verdict = RuleEffect::Elsewhere;
                }
            }
        }
    }
    Some(parsed)
}

/// What a target of iptables does.
pub(super) fn target_effect(name: &str, options: &[u8]) -> RuleEffect {
    match name {
        "REJECT" | "DROP" => RuleEffect::Refuse,
        "ACCEPT" | "NFQUEUE" | "QUEUE" | "SYNPROXY" | "TPROXY" => RuleEffect::Elsewhere,
        "REDIRECT" => RuleEffect::Redirect(redirects::parse_target_port(options).unwrap_or(0)),
        _ => RuleEffect::Next,
    }
}

/// Parses an `immediate` expression. Returns `None` if it loads data instead of a verdict.
fn parse_verdict(immediate: Attrs<'_>) -> Option<RuleEffect> {
    if immediate.be32(NFTA_IMMEDIATE_DREG) != Some(NFT_REG_VERDICT) {
        return None;
    }
    let verdict = Attrs(Attrs(immediate.get(NFTA_IMMEDIATE_DATA)?).get(NFTA_DATA_VERDICT)?);
    let chain = || verdict.string(NFTA_VERDICT_CHAIN);
    Some(match verdict.be32(NFTA_VERDICT_CODE)? {
        NF_DROP => RuleEffect::Refuse,
        NF_ACCEPT => RuleEffect::Accept,
        NFT_CONTINUE | NFT_BREAK => RuleEffect::Next,
        NFT_JUMP => RuleEffect::Jump(chain()?),
        NFT_GOTO => RuleEffect::Goto(chain()?),
        NFT_RETURN => RuleEffect::Return,
        _ => RuleEffect::Elsewhere,
    })
}

/// Builds an accept rule in the form that iptables-nft writes. A rule that iptables-nft cannot read would
/// make it refuse the whole table.
fn accept_rule(chain: &BaseChain, traffic: &AllowedTraffic) -> AcceptRule {
    let (key, value) = match traffic {
        AllowedTraffic::From(prefix) => (MetaKey::In, equal(prefix.as_bytes())),
        AllowedTraffic::To(prefix) => (MetaKey::Out, equal(prefix.as_bytes())),
        AllowedTraffic::Tunnel(_) => (MetaKey::Transport, equal(&[Transport::Udp.number()])),
    };
    let mut rule = AcceptRule {
        matches: vec![Expression::Meta(key, 0), value],
        xt_udp_port: None,
        comment: traffic.mark(),
    };

    if let AllowedTraffic::Tunnel(port) = traffic {
        if chain.is_of_iptables() {
            rule.xt_udp_port = Some(*port);
        } else {
            let destination_port = load(Header::Transport, DESTINATION_PORT, 2);
            rule.matches.extend([destination_port, equal(&port.to_be_bytes())]);
        }
    }
    rule
}
