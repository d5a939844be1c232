//! Works out what a foreign chain does with unmatched packets, and where netd must insert its rules.
//!
//! A chain's *catch-all* is the first rule that decides about every packet, or else its policy. netd's
//! accept rules belong just before a catch-all that refuses. Both backends parse their rules into
//! [`ForeignRule`]s for this analysis.

use super::{AllowedTraffic, condition::Condition};

/// What a rule does with the packets that it matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RuleEffect {
    /// The next rule decides: it only counts, logs or marks.
    Next,
    Accept,
    /// It is dropped or rejected.
    Refuse,
    /// The calling chain goes on.
    Return,
    /// Another chain decides, then this one goes on.
    Jump(String),
    /// Another chain decides, then the caller of this one goes on.
    Goto(String),
    /// Something outside of the chains decides.
    Elsewhere,
    /// NAT leads it to this port of the host. With 0, it keeps its port.
    Redirect(u16),
}

/// The parts of a rule that matter for this analysis.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ForeignRule {
    /// The kernel's identifier of the rule.
    pub(super) handle: u64,
    /// It matches every packet.
    pub(super) always: bool,
    pub(super) conditions: Vec<Condition>,
    pub(super) verdict: RuleEffect,
    /// The comment, if it marks the rule as netd's.
    pub(super) comment: Option<String>,
}

impl ForeignRule {
    /// Whether the rule applies only to some source addresses.
    pub(super) fn tests_source(&self) -> bool {
        self.conditions
            .iter()
            .any(|condition| matches!(condition, Condition::Source(_)))
    }
}

/// What becomes of the packets that reach a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChainOutcome {
    /// All packets return to the caller.
    Nothing,
    /// Some packets get a verdict.
    DecidesSome,
    /// No packet returns; unmatched ones are accepted.
    Accepts,
    /// No packet returns; unmatched ones are dropped or rejected.
    Refuses,
}

/// The analysis of a foreign base chain.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ForeignChain {
    /// It refuses what its rules do not accept.
    pub(super) refuses: bool,
    /// The last deciding rule before the chain's catch-all, if any. netd inserts after it, so the administrator's rules
    /// take precedence.
    pub(super) after: Option<u64>,
    /// Comments of netd's rules that stand between that rule and the catch-all.
    pub(super) effective: Vec<String>,
    /// The handles of all of netd's rules in the chain.
    pub(super) ours: Vec<u64>,
}

impl ForeignChain {
    /// Returns `wanted` if the chain refuses by default. Any other chain needs no rules of netd.
    pub(super) fn needed<'a>(&self, wanted: &'a [AllowedTraffic]) -> &'a [AllowedTraffic] {
        if self.refuses { wanted } else { &[] }
    }

    /// Whether netd's rules are exactly `wanted`, and in their place.
    pub(super) fn has(&self, wanted: &[AllowedTraffic]) -> bool {
        let has = |traffic: &AllowedTraffic| self.effective.contains(&traffic.mark());
        self.ours.len() == wanted.len() && wanted.iter().all(has)
    }
}

/// Maximum nesting of chains (`NFT_JUMP_STACK_SIZE`).
pub(super) const MAX_JUMP_DEPTH: usize = 16;

/// Makes a chain's rules count as conditional ones. It then has no catch-all, before which netd would insert its rules.
pub(super) fn hide_catch_all(rules: &mut [ForeignRule]) {
    for rule in rules {
        rule.always = false;
    }
}

/// Analyses a base chain. `read_chain` reads another chain of the same table.
pub(super) fn analyze_chain<E>(
    base: &[ForeignRule],
    policy_drops: bool,
    is_ours: impl Fn(&ForeignRule) -> bool,
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
) -> Result<ForeignChain, E> {
    let mut analysis = ForeignChain::default();
    let mut catch_all = None;
    for rule in base {
        if is_ours(rule) {
            analysis.ours.push(rule.handle);
            if catch_all.is_none() {
                analysis.effective.extend(rule.comment.clone());
            }
            continue;
        }
        if catch_all.is_some() {
            continue;
        }

        match rule_outcome(rule, read_chain, MAX_JUMP_DEPTH)? {
            ChainOutcome::Nothing => {}
            ChainOutcome::DecidesSome => {
                analysis.after = Some(rule.handle);
                // netd's rules so far would hide this one.
                analysis.effective.clear();
            }
            outcome => catch_all = Some(outcome),
        }
    }

    analysis.refuses = catch_all.map_or(policy_drops, |catch_all| catch_all == ChainOutcome::Refuses);
    Ok(analysis)
}

/// Whether the chain `name` refuses every packet that it does not accept, so that none returns.
pub(super) fn refuses_all_the_rest<E>(
    name: &str,
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
) -> Result<bool, E> {
    Ok(chain_outcome(name, read_chain, MAX_JUMP_DEPTH)? == ChainOutcome::Refuses)
}

/// Analyses one rule, with the chains that it leads to. The caller accounts for packets that leave the rule's
/// own chain through a return or a goto.
fn rule_outcome<E>(
    rule: &ForeignRule,
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
    depth: usize,
) -> Result<ChainOutcome, E> {
    Ok(match &rule.verdict {
        RuleEffect::Next => ChainOutcome::Nothing,
        _ if !rule.always => ChainOutcome::DecidesSome,
        RuleEffect::Accept | RuleEffect::Elsewhere | RuleEffect::Redirect(_) => ChainOutcome::Accepts,
        RuleEffect::Refuse => ChainOutcome::Refuses,
        RuleEffect::Return => ChainOutcome::Nothing,
        RuleEffect::Jump(to) | RuleEffect::Goto(to) => chain_outcome(to, read_chain, depth)?,
    })
}

/// Reads and analyses the chain `name`, which a rule jumps to. `depth` is the number of jumps that may still
/// be followed, including this one. A deeper chain is assumed to decide about some packets.
fn chain_outcome<E>(
    name: &str,
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
    depth: usize,
) -> Result<ChainOutcome, E> {
    let Some(depth) = depth.checked_sub(1) else {
        return Ok(ChainOutcome::DecidesSome);
    };

    let mut so_far = ChainOutcome::Nothing;
    // Once some packets have returned, a later catch-all no longer covers all of them.
    let mut some_returned = false;
    for rule in read_chain(name)? {
        match rule_outcome(&rule, read_chain, depth)? {
            ChainOutcome::Nothing => {}
            ChainOutcome::DecidesSome => so_far = ChainOutcome::DecidesSome,
            ChainOutcome::Accepts | ChainOutcome::Refuses if some_returned => return Ok(ChainOutcome::DecidesSome),
            catch_all => return Ok(catch_all),
        }

        match &rule.verdict {
            // No packet reaches the later rules.
            RuleEffect::Return | RuleEffect::Goto(_) if rule.always => break,
            RuleEffect::Return => some_returned = true,
            // The packets that a goto's target leaves undecided return to this chain's caller.
            RuleEffect::Goto(to) => {
                let target = chain_outcome(to, read_chain, depth)?;
                some_returned |= matches!(target, ChainOutcome::Nothing | ChainOutcome::DecidesSome);
            }
            _ => {}
        }
    }
    Ok(so_far)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, convert::Infallible};

    use super::*;

    /// Chains as `iptables-save` prints them; a rule's handle is its line.
    fn chains(text: &str) -> BTreeMap<String, Vec<ForeignRule>> {
        let mut out: BTreeMap<String, Vec<ForeignRule>> = BTreeMap::new();
        for (line, number) in text.lines().zip(1..) {
            let Some(rule) = line.strip_prefix("-A ") else { continue };
            let (chain, rule) = rule.split_once(' ').unwrap();
            let matches = rule.split(" --comment").next().unwrap();
            let always = rule.starts_with("-j ") || rule.starts_with("-g ") || matches == "-m comment";
            let target = |flag: &str| {
                rule.split_once(flag)
                    .map(|(_, t)| t.split(' ').next().unwrap().to_owned())
            };
            let verdict = match (target("-j "), target("-g ")) {
                (Some(t), _) => match t.as_str() {
                    "ACCEPT" => RuleEffect::Accept,
                    "DROP" | "REJECT" => RuleEffect::Refuse,
                    "RETURN" => RuleEffect::Return,
                    "LOG" => RuleEffect::Next,
                    _ => RuleEffect::Jump(t),
                },
                (None, Some(t)) => RuleEffect::Goto(t),
                (None, None) => RuleEffect::Next,
            };
            let comment = target("--comment ");
            out.entry(chain.to_owned()).or_default().push(ForeignRule {
                handle: number,
                always,
                conditions: Vec::new(),
                verdict,
                comment,
            });
        }
        out
    }

    fn of(text: &str, hook: &str) -> ForeignChain {
        let all = chains(text);
        let policy_drops = text.contains(&format!(":{hook} DROP"));
        let mut read =
            |name: &str| -> Result<Vec<ForeignRule>, Infallible> { Ok(all.get(name).cloned().unwrap_or_default()) };
        let base = read(hook).unwrap();
        analyze_chain(&base, policy_drops, |r| r.comment.as_deref() == Some("netd"), &mut read).unwrap()
    }

    /// The rule after which netd inserts its own.
    fn behind(text: &str, hook: &str) -> String {
        let judged = of(text, hook);
        assert!(judged.refuses, "{hook}");
        let line = |n: u64| text.lines().nth(usize::try_from(n).unwrap() - 1).unwrap().to_owned();
        judged.after.map(line).unwrap_or_default()
    }

    const DOCKER: &str = include_str!("../../../../tests/lab/src/host_kind/docker.v4");
    const FIREWALLD: &str = include_str!("../../../../tests/lab/src/host_kind/firewalld.v4");
    const UFW: &str = include_str!("../../../../tests/lab/src/host_kind/ufw.v4");

    #[test]
    fn ours_come_behind_what_others_decide_and_before_the_end() {
        assert_eq!(behind(DOCKER, "FORWARD"), "-A FORWARD -j DOCKER-FORWARD");
        assert!(!of(DOCKER, "INPUT").refuses);
        // Rules that only log blocked packets come after netd's.
        assert_eq!(behind(UFW, "FORWARD"), "-A FORWARD -j ufw-before-forward");
        assert_eq!(behind(UFW, "INPUT"), "-A INPUT -j ufw-after-input");
        // Its zones refuse all that they do not know.
        let invalid = "-m conntrack --ctstate INVALID -j DROP";
        assert_eq!(behind(FIREWALLD, "FORWARD"), format!("-A FORWARD {invalid}"));
        assert_eq!(behind(FIREWALLD, "INPUT"), format!("-A INPUT {invalid}"));
        assert_eq!(behind(":FORWARD DROP [0:0]", "FORWARD"), "");
    }

    #[test]
    fn an_end_is_found_through_other_chains() {
        let refuses = |text: &str| of(text, "FORWARD").refuses;
        assert!(refuses("-A FORWARD -j A\n-A A -g B\n-A B -j DROP"));
        assert!(!refuses("-A FORWARD -j A\n-A A -i x -j RETURN\n-A A -j DROP"));
        assert!(!refuses("-A FORWARD -j A\n-A A -j RETURN\n-A A -j DROP"));
        assert!(!refuses(":FORWARD DROP\n-A FORWARD -j A\n-A A -j ACCEPT"), "all pass");
        assert!(!refuses("-A FORWARD -i x -j DROP\n-A FORWARD -j LOG"));
        // A device of a zone, as firewalld has them.
        assert!(refuses("-A FORWARD -j A\n-A A -i x -g B\n-A A -g B\n-A B -j DROP"));
        assert!(!refuses(
            "-A FORWARD -j A\n-A A -i x -g B\n-A A -j DROP\n-A B -i x -j DROP"
        ));
        // Kernels reject a recursive chain, but the analysis must terminate anyway.
        assert!(!refuses("-A FORWARD -j A\n-A A -j A"));
    }

    #[test]
    fn ours_count_in_front_of_the_end_alone() {
        let ours = "-A FORWARD -m comment --comment netd -j ACCEPT";
        let before = of(&format!("{ours}\n-A FORWARD -j DROP"), "FORWARD");
        assert_eq!((before.effective.len(), before.ours.len()), (1, 1));
        let behind = of(&format!("-A FORWARD -j DROP\n{ours}"), "FORWARD");
        assert_eq!((behind.effective.len(), behind.ours.len()), (0, 1));
    }
}
