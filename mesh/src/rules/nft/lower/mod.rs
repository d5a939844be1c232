//! Compiles [`Rules`] to an nf_tables table.
//!
//! This file lays out the chains. [`expressions`] compiles each rule, and [`sets`] each list.

mod expressions;
mod sets;

pub(super) use self::expressions::compile_match;
pub(super) use self::sets::octets;
pub use self::sets::seen_set;
use self::{
    expressions::build_rule,
    sets::{build_set, set_name},
};
use super::{NftChain, NftRule, NftTable};
use crate::{
    Family,
    rules::{Action, Hook, Match, Rule, Rules, TableName, families_of},
};

/// The table of a namespace. It has no chains if there are no rules.
pub fn build_table(rules: &Rules) -> NftTable {
    build_table_with_names(rules, |_, _| None)
}

/// Like [`build_table`], but `name_chain` may replace a chain's usual name, such as `raw-output`.
pub(in crate::rules) fn build_table_with_names(
    rules: &Rules,
    name_chain: impl Fn(TableName, Hook) -> Option<&'static str>,
) -> NftTable {
    let mut nft_table = NftTable::default();
    for ((table, hook), chain_rules) in &rules.chains {
        let mut lowered = Vec::new();
        for rule in chain_rules
            .iter()
            .filter(|rule| !rule.matches.contains(&Match::Iptables))
        {
            lower_rule(rule, rules, &mut nft_table, &mut lowered);
        }
        if !lowered.is_empty() {
            let chain = NftChain::new(*table, *hook, lowered);
            let suffix = if *hook == Hook::EarlyPostrouting { "-early" } else { "" };
            let name = match name_chain(*table, *hook) {
                Some(name) => name.to_owned(),
                None => format!("{table}-{}{suffix}", chain.hook_name),
            };
            nft_table.chains.insert(name, chain);
        }
    }
    nft_table
}

impl NftChain {
    /// A chain with the type and priority for `table` at `hook`.
    pub fn new(table: TableName, hook: Hook, rules: Vec<NftRule>) -> Self {
        // The numbers are `NF_INET_*` of linux/netfilter.h.
        let (number, hook_name) = match hook {
            Hook::Prerouting => (0, "prerouting"),
            Hook::Input => (1, "input"),
            Hook::Forward => (2, "forward"),
            Hook::Output => (3, "output"),
            Hook::EarlyPostrouting | Hook::Postrouting => (4, "postrouting"),
        };
        let kind = match (table, hook) {
            (TableName::Nat, _) => "nat",
            // In a `route` chain, changing the mark reroutes the packet.
            (TableName::Mangle, Hook::Output) => "route",
            _ => "filter",
        };

        // The priorities are `NF_IP_PRI_*` of linux/netfilter_ipv4.h.
        let priority = match (table, hook) {
            (TableName::Raw, _) => -300,
            (TableName::Mangle, _) => -150,
            // The first chain that translates a flow wins, and that must be the user's. iptables has 100, firewalld 110.
            (TableName::Nat, Hook::Postrouting) => 300,
            (TableName::Nat, Hook::EarlyPostrouting) => 99,
            // Run before iptables' -100. At equal priority the newer chain comes first, which may be Docker's
            // with the same port.
            (TableName::Nat, _) => -101,
            (TableName::Filter, _) => 0,
        };
        NftChain {
            kind,
            hook: number,
            hook_name,
            priority,
            rules,
        }
    }
}

/// Appends `rule` to `lowered`, once per family if it uses addresses or lists, and adds its sets to `table`.
///
/// A rule that names a missing list could match nothing, and is left out.
fn lower_rule(rule: &Rule, rules: &Rules, table: &mut NftTable, lowered: &mut Vec<NftRule>) {
    let lists = lists_used_by(rule);
    let families = families_of(rule);
    if families.len() == Family::ALL.len() && lists.is_empty() {
        lowered.push(build_rule(rule, rules, None));
        return;
    }

    for family in families {
        if rule.action == Action::RecordSource {
            table.sets.extend([seen_set(family)]);
        }
        for name in &lists {
            let Some(list) = rules.lists.get(name) else { continue };
            table
                .sets
                .entry(set_name(name, family))
                .or_insert_with(|| build_set(list, family));
        }
        if lists.iter().all(|name| rules.lists.contains_key(name)) {
            lowered.push(build_rule(rule, rules, Some(family)));
        }
    }
}

fn lists_used_by(rule: &Rule) -> Vec<&'static str> {
    let mut lists = Vec::new();
    for condition in &rule.matches {
        if let Match::Listed(name) | Match::NotListed(name) | Match::ToListed(name) = condition {
            lists.push(*name);
        }
    }
    if let Action::AcceptBy(name)
    | Action::AcceptUntrackedBy(name)
    | Action::DropBy(name)
    | Action::MarkBy(name)
    | Action::SourceBy(name)
    | Action::TranslateBy(name) = rule.action
    {
        lists.push(name);
    }
    lists
}
