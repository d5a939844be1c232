//! Lets netd's tasks share the exemptions that Swarm's tasks have from a *final drop* in `DOCKER-USER`.
//!
//! A final drop refuses every packet that the chain's earlier rules have left, including those of tasks. Swarm's users
//! exempt their tasks by the device `docker_gwbridge`, which no packet of netd passes. So netd repeats each rule for
//! that device in such a chain, with its own devices in that place. A copy stands right behind its original, so the
//! administrator's order still decides.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::{
    MARK,
    chain_effect::{ForeignChain, ForeignRule, MAX_JUMP_DEPTH, RuleEffect, analyze_chain, refuses_all_the_rest},
    condition::{Condition, DeviceName},
};

/// The device by which Swarm's tasks reach the outside, and its published ports their tasks.
pub(super) const SWARM_BRIDGE: &str = "docker_gwbridge";

/// The start of a copy's comment, behind [`MARK`].
const COPY_MARK: &str = "copy for ";

/// A rule that netd adds behind `original`.
pub(super) struct RuleCopy<'a> {
    pub(super) original: &'a ForeignRule,
    /// The prefix of netd's devices, which takes the place of [`SWARM_BRIDGE`].
    pub(super) prefix: &'a str,
    pub(super) comment: String,
}

/// Replaces all copies in the chain.
pub(super) struct CopyPlan<'a> {
    /// The handles of the present copies.
    pub(super) removed: Vec<u64>,
    pub(super) added: Vec<RuleCopy<'a>>,
}

/// Plans the copies of `rules`, which are those of `DOCKER-USER`. Returns `None` if the chain has the right ones.
///
/// `content` returns the bytes that define a rule, without its counters. Their digest in a copy's comment shows
/// whether the original has changed. `read_chain` reads another chain of the same table.
pub(super) fn plan_copies<'a, E>(
    rules: &'a [ForeignRule],
    prefixes: &'a [String],
    content: impl Fn(&ForeignRule) -> Vec<u8>,
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
) -> Result<Option<CopyPlan<'a>>, E> {
    let originals = Vec::from_iter(rules.iter().filter(|rule| needs_copy(rule)));
    let mut added = Vec::new();
    if !originals.is_empty() && has_final_drop(rules, read_chain)? {
        for original in originals {
            let digest = BuildHasherDefault::<DefaultHasher>::default().hash_one(content(original)) as u32;
            added.extend(prefixes.iter().map(|prefix| RuleCopy {
                original,
                prefix,
                comment: format!("{MARK}{COPY_MARK}{prefix}* ({digest:08x})"),
            }));
        }
    }

    let mut removed = Vec::new();
    let mut present = Vec::new();
    let mut last_foreign = None;
    for rule in rules {
        match &rule.comment {
            Some(comment) => {
                removed.push(rule.handle);
                present.push((last_foreign, comment));
            }
            None => last_foreign = Some(rule.handle),
        }
    }

    let wanted = added.iter().map(|copy| (Some(copy.original.handle), &copy.comment));
    let is_current = wanted.eq(present);
    Ok((!is_current).then_some(CopyPlan { removed, added }))
}

pub(super) fn is_copy(rule: &ForeignRule) -> bool {
    let text = rule.comment.as_deref().and_then(|comment| comment.strip_prefix(MARK));
    text.is_some_and(|text| text.starts_with(COPY_MARK))
}

/// Whether a copy replaces this test. A negated one stays, because netd's devices pass it anyway.
pub(super) fn selects_swarm_bridge(device: &DeviceName) -> bool {
    !device.negated && device.matches(SWARM_BRIDGE)
}

fn needs_copy(rule: &ForeignRule) -> bool {
    let names_bridge = rule.conditions.iter().any(|condition| {
        matches!(condition, Condition::Input(device) | Condition::Output(device) if selects_swarm_bridge(device))
    });
    names_bridge && rule.comment.is_none() && rule.verdict != RuleEffect::Next
}

fn has_final_drop<E>(
    rules: &[ForeignRule],
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
) -> Result<bool, E> {
    // An older Docker ends the chain with such a rule, and no packet reaches one that is appended to it.
    let returns_all = |rule: &ForeignRule| rule.always && rule.verdict == RuleEffect::Return;
    let reachable = rules.split(returns_all).next().unwrap_or_default();
    Ok(analyze_chain(reachable, false, is_copy, read_chain)?.refuses)
}

/// A final drop in `DOCKER-USER`. While it holds, published ports answer only the clients that the chain accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FinalDrop {
    /// Whether netd's traffic still passes it, since netd's accept rules precede the chain.
    pub is_pending: bool,
    /// Whether it also stops the tasks' own connections, because no rule exempts them and their replies.
    pub stops_tasks: bool,
}

impl FinalDrop {
    /// The commands that exempt the tasks' own connections.
    pub const REMEDY: &str = "iptables -I DOCKER-USER -i nv+ -j ACCEPT; \
                              iptables -I DOCKER-USER -o nv+ -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT";

    /// Examines the chain `user_chain`. `forward` is the analysis of the base chain, with that chain's catch-all.
    pub(super) fn find<E>(
        forward: &ForeignChain,
        user_chain: &str,
        read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
    ) -> Result<Option<FinalDrop>, E> {
        if !forward.refuses || !refuses_all_the_rest(user_chain, read_chain)? {
            return Ok(None);
        }

        let exempts_tasks = accepts(user_chain, is_met_by_request, read_chain, MAX_JUMP_DEPTH)?
            && accepts(user_chain, is_met_by_reply, read_chain, MAX_JUMP_DEPTH)?;
        Ok(Some(FinalDrop {
            is_pending: !forward.effective.is_empty(),
            stops_tasks: !exempts_tasks,
        }))
    }
}

/// Whether `chain` accepts the packets that `is_met` describes, within `depth` nested chains.
fn accepts<E>(
    chain: &str,
    is_met: fn(&Condition) -> bool,
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
    depth: usize,
) -> Result<bool, E> {
    let Some(depth) = depth.checked_sub(1) else {
        return Ok(false);
    };
    for rule in read_chain(chain)? {
        match &rule.verdict {
            _ if !rule.conditions.iter().all(is_met) => {}
            RuleEffect::Accept => return Ok(true),
            RuleEffect::Jump(to) | RuleEffect::Goto(to) if accepts(to, is_met, read_chain, depth)? => return Ok(true),
            RuleEffect::Refuse | RuleEffect::Return if rule.always => break,
            _ => {}
        }
    }
    Ok(false)
}

/// Whether every first packet from a task to the outside passes a test. In doubt, it does not.
fn is_met_by_request(condition: &Condition) -> bool {
    match condition {
        Condition::Input(device) => device.matches(overlay::names::VETH_PREFIX),
        Condition::Output(device) => device.negated,
        Condition::State(passes_if_new) => *passes_if_new,
        _ => false,
    }
}

/// The same for a reply to such a packet.
fn is_met_by_reply(condition: &Condition) -> bool {
    match condition {
        Condition::Input(device) => device.negated,
        Condition::Output(device) => device.matches(overlay::names::VETH_PREFIX),
        Condition::State(passes_if_new) => !passes_if_new,
        _ => false,
    }
}
