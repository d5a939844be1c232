//! Parses the output of `iptables-legacy-save`, and diffs it against the wanted chains.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

use super::{
    super::{super::Family, is_ours, rule::TableName},
    CHAIN_PREFIX, Chains, JUMP_COMMENT, jump,
};

/// One family's tables as they are.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Saved {
    tables: BTreeMap<TableName, SavedTable>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct SavedTable {
    /// Rules by chain, without `-A CHAIN`.
    chains: BTreeMap<String, Vec<String>>,
    /// Policies of the kernel's chains.
    policies: BTreeMap<String, String>,
}

/// A chain under one of our names that netd did not make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OccupiedChain {
    pub family: Family,
    pub table: TableName,
    pub chain: String,
    /// Its first rule.
    pub rule: String,
}

/// One atomic run of `iptables-legacy-restore --noflush`, or of its IPv6 equivalent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreRun {
    pub family: Family,
    pub table: TableName,
    /// The program's standard input.
    pub input: String,
}

impl Saved {
    /// Reads what iptables-save printed. Lines that are not understood are passed over: they are not ours.
    pub fn parse(text: &str) -> Self {
        let mut out = Saved::default();
        let mut current = None;
        for line in text.lines() {
            if let Some(name) = line.strip_prefix('*') {
                current = TableName::ALL.into_iter().find(|t| t.as_str() == name.trim());
                continue;
            }
            let Some(table) = current else { continue };
            let table = out.tables.entry(table).or_default();
            if let Some(chain) = line.strip_prefix(':') {
                let mut words = chain.split_whitespace();
                if let Some(name) = words.next() {
                    table.chains.entry(name.to_owned()).or_default();
                    let policy = words.next().filter(|p| *p != "-");
                    table.policies.extend(policy.map(|p| (name.to_owned(), p.to_owned())));
                }
            } else if let Some((name, rule)) = line.strip_prefix("-A ").and_then(|r| r.split_once(' ')) {
                table
                    .chains
                    .entry(name.to_owned())
                    .or_default()
                    .push(rule.trim_end().to_owned());
            } else if line == "COMMIT" {
                current = None;
            }
        }
        out
    }

    /// Whether anything of ours is there.
    pub fn has_ours(&self) -> bool {
        self.tables.values().any(|t| {
            let mut rules = t.chains.values().flatten();
            t.chains.keys().any(|c| c.starts_with(CHAIN_PREFIX)) || rules.any(|r| leads_to(r).is_some())
        })
    }

    /// The policy of the FORWARD chain.
    pub fn forward_policy(&self) -> Option<&str> {
        let filter = self.tables.get(&TableName::Filter)?;
        filter.policies.get("FORWARD").map(String::as_str)
    }

    /// Compares only rule counts, hashes and jumps. This tolerates iptables versions that print rules differently.
    pub fn looks_like(&self, table: TableName, wanted: &Chains) -> bool {
        let Some(seen) = self.tables.get(&table) else {
            return wanted.ours.is_empty();
        };
        let ours: BTreeSet<&String> = seen.chains.keys().filter(|c| c.starts_with(CHAIN_PREFIX)).collect();
        ours == wanted.ours.keys().collect()
            && wanted.ours.iter().all(|(name, rules)| {
                let held = &seen.chains[name];
                let hash = |r: &[String]| r.last().and_then(|r| comment(r)).map(str::to_owned);
                held.len() == rules.len() && hash(held) == hash(rules)
            })
            && seen.jumps_are(wanted)
    }
}

impl SavedTable {
    fn jumps(&self) -> impl Iterator<Item = (&str, &str)> {
        let foreign = self.chains.iter().filter(|(c, _)| !c.starts_with(CHAIN_PREFIX));
        foreign.flat_map(|(c, rules)| rules.iter().filter_map(|r| leads_to(r)).map(|to| (c.as_str(), to)))
    }

    fn jumps_are(&self, wanted: &Chains) -> bool {
        let seen: Vec<(&str, &str)> = self.jumps().collect();
        let wanted: Vec<(&str, &str)> = wanted.jumps.iter().map(|(c, to)| (*c, to.as_str())).collect();
        seen == wanted
    }

    /// Chains under our names that netd did not make: there are rules in them, and none bears our mark. An empty one is
    /// what somebody's `iptables -F` left of ours.
    fn foreign(&self) -> impl Iterator<Item = (&String, &String)> {
        let named = self.chains.iter().filter(|(c, _)| c.starts_with(CHAIN_PREFIX));
        named.filter_map(|(chain, rules)| {
            let ours = rules.iter().filter_map(|r| comment(r)).any(is_ours);
            Some((chain, rules.first().filter(|_| !ours)?))
        })
    }

    /// Whether a rule that is not in one of our chains, nor made by us, leads into a chain of ours.
    fn is_used_by_others(&self, chain: &str) -> bool {
        let foreign = self.chains.iter().filter(|(c, _)| !c.starts_with(CHAIN_PREFIX));
        let mut rules = foreign.flat_map(|(_, rules)| rules).filter(|r| leads_to(r).is_none());
        rules.any(|r| target(r) == Some(chain))
    }
}

fn comment(rule: &str) -> Option<&str> {
    let (_, rest) = rule.split_once("--comment ")?;
    match rest.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next(),
        None => rest.split_whitespace().next(),
    }
}

fn target(rule: &str) -> Option<&str> {
    let at = rule.rfind(" -j ").or_else(|| rule.rfind(" -g "))?;
    rule.get(at + 4..)?.split_whitespace().next()
}

/// The target of a rule in a built-in chain, if it is one of netd's jumps.
fn leads_to(rule: &str) -> Option<&str> {
    let to = target(rule)?;
    (comment(rule) == Some(JUMP_COMMENT) && to.starts_with(CHAIN_PREFIX)).then_some(to)
}

/// The runs that make netd's chains in one family match the wanted ones. Empty if they already do.
pub fn change(
    family: Family,
    saved: &Saved,
    wanted: &BTreeMap<(TableName, Family), Chains>,
) -> Result<Vec<RestoreRun>, OccupiedChain> {
    let nothing = (SavedTable::default(), Chains::default());
    let mut out = Vec::new();
    // Install filters before the NAT rules that they guard.
    for table in [TableName::Filter, TableName::Raw, TableName::Mangle, TableName::Nat] {
        let seen = saved.tables.get(&table).unwrap_or(&nothing.0);
        let wanted = wanted.get(&(table, family)).unwrap_or(&nothing.1);
        if let Some((chain, rule)) = seen.foreign().next() {
            return Err(OccupiedChain {
                family,
                table,
                chain: chain.clone(),
                rule: rule.clone(),
            });
        }
        let input = run(table, seen, wanted);
        out.extend(input.map(|input| RestoreRun { family, table, input }));
    }
    Ok(out)
}

/// The runs that turn `held` into `wanted` in both families, if no other program has changed netd's chains.
pub fn change_between(
    held: &BTreeMap<(TableName, Family), Chains>,
    wanted: &BTreeMap<(TableName, Family), Chains>,
) -> Option<Vec<RestoreRun>> {
    let mut out = Vec::new();
    for family in [Family::V4, Family::V6] {
        let mut saved = Saved::default();
        for ((table, _), chains) in held.iter().filter(|((_, f), _)| *f == family) {
            let jumps = chains
                .jumps
                .iter()
                .map(|(from, to)| ((*from).to_owned(), vec![jump(to)]));
            saved.tables.entry(*table).or_default().chains = chains.ours.clone().into_iter().chain(jumps).collect();
        }
        out.extend(change(family, &saved, wanted).ok()?);
    }
    Some(out)
}

/// The runs that leave nothing of ours in one family's tables. Chains that others made under our names stay.
pub fn removal(family: Family, saved: &Saved) -> Vec<RestoreRun> {
    let mut saved = saved.clone();
    for table in saved.tables.values_mut() {
        let foreign: Vec<String> = table.foreign().map(|(c, _)| c.clone()).collect();
        table.chains.retain(|c, _| !foreign.contains(c));
    }
    change(family, &saved, &BTreeMap::new()).unwrap_or_default()
}

fn run(table: TableName, seen: &SavedTable, wanted: &Chains) -> Option<String> {
    let ours = || seen.chains.iter().filter(|(c, _)| c.starts_with(CHAIN_PREFIX));
    // A chain that others lead to cannot go; it stays as an empty one.
    let (kept, stale): (Vec<_>, Vec<_>) = ours()
        .filter(|(c, _)| !wanted.ours.contains_key(*c))
        .partition(|(c, _)| seen.is_used_by_others(c));
    let kept = kept.into_iter().filter(|(_, rules)| !rules.is_empty());
    let emptied: Vec<&String> = stale.iter().copied().chain(kept).map(|(c, _)| c).collect();
    // With thousands of services a change is about a few chains: the others stay as they are.
    let differ = wanted
        .ours
        .iter()
        .filter(|(c, rules)| seen.chains.get(*c) != Some(*rules));
    let differ: Vec<(&String, &Vec<String>)> = differ.collect();
    if differ.is_empty() && emptied.is_empty() && seen.jumps_are(wanted) {
        return None;
    }
    let mut out = format!("*{table}\n");
    // Naming a chain makes it, or empties it.
    for name in differ.iter().map(|(c, _)| *c).chain(emptied) {
        let _ = writeln!(out, ":{name} - [0:0]");
    }
    if !seen.jumps_are(wanted) {
        for (from, to) in seen.jumps() {
            let _ = writeln!(out, "-D {from} {}", jump(to));
        }
        for (from, to) in &wanted.jumps {
            let _ = writeln!(out, "-I {from} 1 {}", jump(to));
        }
    }
    for (name, rules) in differ {
        for rule in rules {
            let _ = writeln!(out, "-A {name} {rule}");
        }
    }
    for (name, _) in &stale {
        let _ = writeln!(out, "-X {name}");
    }
    out.push_str("COMMIT\n");
    Some(out)
}
