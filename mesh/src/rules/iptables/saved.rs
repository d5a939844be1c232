//! Parses the output of `iptables-legacy-save`, and diffs it against the wanted chains.
//!
//! netd's chains are named `NETD-*`, and end with a rule whose comment holds a hash of the chain. A *jump* is netd's
//! rule in a built-in chain that leads to one of them. All other chains and rules are foreign, and stay unchanged.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

use super::{CHAIN_PREFIX, Chains, EARLY_CHAIN, JUMP_COMMENT, jump_rule};
use crate::{
    Family,
    rules::{TableName, is_ours},
};

/// The chain in which netd's jump comes last, so that a user's SNAT rule wins over netd's masquerading.
const YIELDING_CHAIN: &str = "POSTROUTING";
/// The chain of `mangle` that holds the allow lists of published ports. The rules that keep internal networks from the
/// host are there too, and count as such lists in this module.
const ALLOW_CHAIN: &str = "NETD-PREROUTING";
/// Prefix of the chains that hold the next allow lists while `nat` changes. A number follows.
///
/// Such a chain is a copy of [`ALLOW_CHAIN`] without its marks, and ends with the hash of that chain.
const NEXT_ALLOW_PREFIX: &str = "NETD-NEXT-";

/// The tables of one address family, as `iptables-save` printed them.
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
        let mut saved = Saved::default();
        let mut current = None;
        for line in text.lines() {
            if let Some(name) = line.strip_prefix('*') {
                current = TableName::ALL.into_iter().find(|table| table.as_str() == name.trim());
                continue;
            }

            let Some(table) = current else { continue };
            let table = saved.tables.entry(table).or_default();
            if let Some(chain) = line.strip_prefix(':') {
                let mut words = chain.split_whitespace();
                if let Some(name) = words.next() {
                    table.chains.entry(name.to_owned()).or_default();
                    // User-defined chains have `-` in place of a policy.
                    if let Some(policy) = words.next()
                        && policy != "-"
                    {
                        table.policies.insert(name.to_owned(), policy.to_owned());
                    }
                }
            } else if let Some((name, rule)) = line.strip_prefix("-A ").and_then(|rule| rule.split_once(' ')) {
                table
                    .chains
                    .entry(name.to_owned())
                    .or_default()
                    .push(rule.trim_end().to_owned());
            } else if line == "COMMIT" {
                current = None;
            }
        }
        saved
    }

    /// Whether any table has a chain or a jump of netd's.
    pub fn has_ours(&self) -> bool {
        self.tables.values().any(|table| {
            let mut rules = table.chains.values().flatten();
            table.chains.keys().any(|name| name.starts_with(CHAIN_PREFIX))
                || rules.any(|rule| own_jump_target(rule).is_some())
        })
    }

    /// Whether another program has flushed or deleted netd's chains in `table`, or the jumps to them. Other rules than
    /// `wanted` are no damage.
    pub fn is_damaged(&self, table: TableName, wanted: &Chains) -> bool {
        let empty_table = SavedTable::default();
        let observed = self.tables.get(&table).unwrap_or(&empty_table);
        if observed.own_chains().next().is_none() {
            // Only the rules in `mangle` come and go with the services.
            return table != TableName::Mangle;
        }

        let own_rules = observed.own_chains().flat_map(|(_, rules)| rules);
        let mut in_use: BTreeSet<&str> = own_rules.filter_map(|rule| parse_target(rule)).collect();
        in_use.extend(observed.jumps().map(|(_, to)| to));
        observed.own_chains().any(|(name, rules)| {
            if in_use.contains(name.as_str()) {
                rules.is_empty()
            } else {
                wanted.ours.contains_key(name)
            }
        })
    }

    /// The policy of the FORWARD chain.
    pub fn forward_policy(&self) -> Option<&str> {
        let filter = self.tables.get(&TableName::Filter)?;
        filter.policies.get("FORWARD").map(String::as_str)
    }

    /// Whether netd's chains in `table` match `wanted`.
    ///
    /// Compares only rule counts, hashes and jumps. This tolerates iptables versions that print rules differently.
    pub fn looks_like(&self, table: TableName, wanted: &Chains) -> bool {
        let Some(observed) = self.tables.get(&table) else {
            return wanted.ours.is_empty();
        };

        let same_names = observed.own_chains().map(|(name, _)| name).eq(wanted.ours.keys());
        let same_rules = observed
            .own_chains()
            .zip(wanted.ours.values())
            .all(|((_, current), rules)| current.len() == rules.len() && chain_hash(current) == chain_hash(rules));
        same_names && same_rules && observed.has_jumps_of(wanted)
    }
}

impl SavedTable {
    /// The chains with netd's prefix.
    fn own_chains(&self) -> impl Iterator<Item = (&String, &Vec<String>)> {
        self.chains.iter().filter(|(name, _)| name.starts_with(CHAIN_PREFIX))
    }

    fn other_chains(&self) -> impl Iterator<Item = (&String, &Vec<String>)> {
        self.chains.iter().filter(|(name, _)| !name.starts_with(CHAIN_PREFIX))
    }

    /// netd's jumps, each as the chain that holds it and the chain that it leads to.
    fn jumps(&self) -> impl Iterator<Item = (&str, &str)> {
        self.other_chains().flat_map(|(name, rules)| {
            rules
                .iter()
                .filter_map(|rule| own_jump_target(rule))
                .map(|to| (name.as_str(), to))
        })
    }

    fn has_jumps_of(&self, wanted: &Chains) -> bool {
        let observed: Vec<(&str, &str)> = self.jumps().collect();
        let wanted: Vec<(&str, &str)> = wanted.jumps.iter().map(|(name, to)| (*name, to.as_str())).collect();

        observed == wanted && self.has_snat_in_order()
    }

    /// Whether no foreign rule for SNAT precedes the jump to [`EARLY_CHAIN`], and netd's other jump comes last.
    fn has_snat_in_order(&self) -> bool {
        let Some(rules) = self.chains.get(YIELDING_CHAIN) else {
            return true;
        };
        rules
            .iter()
            .enumerate()
            .all(|(position, rule)| match own_jump_target(rule) {
                // Some programs keep their own jump first. netd does not fight over that place.
                Some(EARLY_CHAIN) => !rules[..position]
                    .iter()
                    .any(|earlier| matches!(parse_target(earlier), Some("SNAT" | "MASQUERADE"))),
                Some(_) => position + 1 == rules.len(),
                None => true,
            })
    }

    /// The chains that have netd's prefix but no rule with its comment, each with its first rule.
    ///
    /// An empty chain does not count: it is what `iptables -F` leaves of netd's own.
    fn occupied_chains(&self) -> impl Iterator<Item = (&String, &String)> {
        self.own_chains()
            .filter(|(_, rules)| !rules.iter().filter_map(|rule| parse_comment(rule)).any(is_ours))
            .filter_map(|(name, rules)| Some((name, rules.first()?)))
    }

    /// Whether this table, which must be `mangle`, has allow lists in force.
    fn has_allow_lists(&self) -> bool {
        let mut rules = self.own_chains().flat_map(|(_, rules)| rules);
        self.jumps().any(|(_, to)| to == ALLOW_CHAIN) && rules.any(|rule| parse_target(rule) == Some("DROP"))
    }

    /// Adds the allow lists of `wanted` to this table, which must be `mangle`. A client must then pass both the present
    /// lists and the new ones. Returns the same change as input for `iptables-restore`, or `None` if there is nothing
    /// to add.
    fn add_allow_lists(&mut self, wanted: &Chains) -> Option<String> {
        // The rule with the hash is a RETURN too, so the copy is known as netd's.
        let mut rules = wanted.ours.get(ALLOW_CHAIN)?.clone();
        rules.retain(|rule| matches!(parse_target(rule), Some("DROP" | "RETURN")));
        if !rules.iter().any(|rule| parse_target(rule) == Some("DROP")) {
            return None;
        }

        // While `nat` cannot be written, each retry finds the copy that the first attempt has made.
        let has_copy = self
            .own_chains()
            .any(|(name, copy)| name.starts_with(NEXT_ALLOW_PREFIX) && chain_hash(copy) == chain_hash(&rules));
        if has_copy {
            return None;
        }

        // A chain that an interrupted change has left must stay, since `nat` may have the ports of that change.
        let name = (1..=self.chains.len())
            .map(|number| format!("{NEXT_ALLOW_PREFIX}{number}"))
            .find(|name| !self.chains.contains_key(name))?;
        let mut input = format!("*{}\n:{name} - [0:0]\n", TableName::Mangle);
        for rule in &rules {
            let _ = writeln!(input, "-A {name} {rule}");
        }
        let _ = writeln!(input, "-I {ALLOW_CHAIN} 1 -j {name}\nCOMMIT");

        self.chains.get_mut(ALLOW_CHAIN)?.insert(0, format!("-j {name}"));
        self.chains.insert(name, rules);
        Some(input)
    }

    /// Whether a foreign rule jumps to `chain`.
    fn is_used_by_others(&self, chain: &str) -> bool {
        let mut rules = self
            .other_chains()
            .flat_map(|(_, rules)| rules)
            .filter(|rule| own_jump_target(rule).is_none());
        rules.any(|rule| parse_target(rule) == Some(chain))
    }
}

fn chain_hash(rules: &[String]) -> Option<&str> {
    parse_comment(rules.last()?)
}

fn parse_comment(rule: &str) -> Option<&str> {
    let (_, rest) = rule.split_once("--comment ")?;
    match rest.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next(),
        None => rest.split_whitespace().next(),
    }
}

fn parse_target(rule: &str) -> Option<&str> {
    let words = rule.split_whitespace();
    let pairs = words.clone().zip(words.skip(1));
    let (_, target) = pairs.filter(|(flag, _)| matches!(*flag, "-j" | "-g")).last()?;
    Some(target)
}

/// The target of a rule in a built-in chain, if it is one of netd's jumps.
fn own_jump_target(rule: &str) -> Option<&str> {
    let to = parse_target(rule)?;
    (parse_comment(rule) == Some(JUMP_COMMENT) && to.starts_with(CHAIN_PREFIX)).then_some(to)
}

/// The runs that make netd's chains in one family match the wanted ones. Empty if they already do.
///
/// Each run is atomic, but packets pass between two runs. So the filters come before the NAT rules that they guard, and
/// a port's allow list stays until `nat` no longer forwards that port.
pub fn change(
    family: Family,
    saved: &Saved,
    wanted: &BTreeMap<(TableName, Family), Chains>,
) -> Result<Vec<RestoreRun>, OccupiedChain> {
    use TableName::{Filter, Mangle, Nat, Raw};

    let empty_table = SavedTable::default();
    let no_chains = Chains::default();
    let observed_in = |table| saved.tables.get(&table).unwrap_or(&empty_table);
    let wanted_in = |table| wanted.get(&(table, family)).unwrap_or(&no_chains);

    for table in [Filter, Raw, Mangle, Nat] {
        if let Some((chain, rule)) = observed_in(table).occupied_chains().next() {
            return Err(OccupiedChain {
                family,
                table,
                chain: chain.clone(),
                rule: rule.clone(),
            });
        }
    }

    let input_for = |table| restore_input(table, observed_in(table), wanted_in(table));
    let nat = input_for(Nat);
    let (mangle_before_nat, mangle_after_nat) = match input_for(Mangle) {
        Some(_) if nat.is_some() && observed_in(Mangle).has_allow_lists() => {
            split_mangle_input(observed_in(Mangle), wanted_in(Mangle))
        }
        whole => (whole, None),
    };

    let inputs = [
        (Filter, input_for(Filter)),
        (Raw, input_for(Raw)),
        (Mangle, mangle_before_nat),
        (Nat, nat),
        (Mangle, mangle_after_nat),
    ];
    let runs = inputs
        .into_iter()
        .filter_map(|(table, input)| input.map(|input| RestoreRun { family, table, input }));
    Ok(runs.collect())
}

/// Splits the change of `mangle` into two inputs. The first only adds the new allow lists. The second removes the old
/// ones, and also brings the new marks for replies.
fn split_mangle_input(observed: &SavedTable, wanted: &Chains) -> (Option<String>, Option<String>) {
    let mut interim = observed.clone();
    let addition = interim.add_allow_lists(wanted);
    (addition, restore_input(TableName::Mangle, &interim, wanted))
}

/// The runs that turn `applied` into `wanted` in both families, if no other program has changed netd's chains.
///
/// Returns `None` where [`change`] would report an occupied chain.
pub fn change_between(
    applied: &BTreeMap<(TableName, Family), Chains>,
    wanted: &BTreeMap<(TableName, Family), Chains>,
) -> Option<Vec<RestoreRun>> {
    let mut runs = Vec::new();
    for family in [Family::V4, Family::V6] {
        let mut saved = Saved::default();
        for ((table, _), chains) in applied.iter().filter(|((_, table_family), _)| *table_family == family) {
            let mut all = chains.ours.clone();
            for (from, to) in &chains.jumps {
                all.entry((*from).to_owned()).or_default().push(jump_rule(to));
            }
            saved.tables.entry(*table).or_default().chains = all;
        }
        runs.extend(change(family, &saved, wanted).ok()?);
    }
    Some(runs)
}

/// The runs that leave nothing of ours in one family's tables. Chains that others made under our names stay.
pub fn plan_removal(family: Family, saved: &Saved) -> Vec<RestoreRun> {
    let mut saved = saved.clone();
    for table in saved.tables.values_mut() {
        let foreign: Vec<String> = table.occupied_chains().map(|(name, _)| name.clone()).collect();
        table.chains.retain(|name, _| !foreign.contains(name));
    }
    // `change` fails only for occupied chains, and those were just left out.
    change(family, &saved, &BTreeMap::new()).unwrap_or_default()
}

/// The input for `iptables-restore` that turns `observed` into `wanted`, or `None` if they already match.
fn restore_input(table: TableName, observed: &SavedTable, wanted: &Chains) -> Option<String> {
    // A chain that a foreign rule jumps to cannot be deleted, so it is only emptied.
    let (still_referenced, deletable): (Vec<_>, Vec<_>) = observed
        .own_chains()
        .filter(|(name, _)| !wanted.ours.contains_key(*name))
        .partition(|(name, _)| observed.is_used_by_others(name));
    let only_emptied = still_referenced.into_iter().filter(|(_, rules)| !rules.is_empty());
    let emptied: Vec<&String> = deletable
        .iter()
        .copied()
        .chain(only_emptied)
        .map(|(name, _)| name)
        .collect();

    // Rewrite only the chains that differ. Even with thousands of services, a change affects few.
    let changed = wanted
        .ours
        .iter()
        .filter(|(name, rules)| observed.chains.get(*name) != Some(*rules));
    let changed: Vec<(&String, &Vec<String>)> = changed.collect();
    if changed.is_empty() && emptied.is_empty() && observed.has_jumps_of(wanted) {
        return None;
    }

    let mut input = format!("*{table}\n");
    // Declaring a chain creates it, or flushes it if it exists.
    for name in changed.iter().map(|(name, _)| *name).chain(emptied) {
        let _ = writeln!(input, ":{name} - [0:0]");
    }
    if !observed.has_jumps_of(wanted) {
        for (from, to) in observed.jumps() {
            let _ = writeln!(input, "-D {from} {}", jump_rule(to));
        }
        for (from, to) in &wanted.jumps {
            let _ = match *from {
                YIELDING_CHAIN if to != EARLY_CHAIN => writeln!(input, "-A {from} {}", jump_rule(to)),
                _ => writeln!(input, "-I {from} 1 {}", jump_rule(to)),
            };
        }
    }
    for (name, rules) in changed {
        for rule in rules {
            let _ = writeln!(input, "-A {name} {rule}");
        }
    }
    for (name, _) in &deletable {
        let _ = writeln!(input, "-X {name}");
    }
    input.push_str("COMMIT\n");
    Some(input)
}
