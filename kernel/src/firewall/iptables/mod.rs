//! The iptables-legacy backend, which maintains the chains `NETD-*`.
//!
//! It reads the rules with `iptables-legacy-save`, lets `mesh` compute the difference, and writes that with
//! `iptables-legacy-restore`. Other programs may write meanwhile, so it then reads again until the rules are
//! right.

mod lock;
pub(super) mod matches;
mod optional;
mod run;

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    Family,
    rules::{
        Rules, TableName,
        iptables::{self as planner, Chains, OccupiedChain, Saved},
    },
};
use model::problem::Problem;

pub(super) use self::run::{LOCK_SECONDS, lock_path};
use self::run::{Programs, supports_family};
use super::{FirewallError, watch::FirewallWatch};

/// How many times the rules are reread after a write.
const ATTEMPTS: usize = 4;

/// netd's chains in one namespace. All methods act on the calling thread's namespace.
#[derive(Default)]
pub(super) struct Iptables {
    programs: Programs,
    /// Started before the last read that found the rules correct.
    watch: Option<FirewallWatch>,
    /// Wanted rules and how `iptables-save` printed them, for families where the two differ. Prevents rewriting them
    /// forever.
    printed_as: BTreeMap<Family, (Tables, Saved)>,
    /// The chains that the kernel had when `watch` began.
    applied: Option<Tables>,
    /// Warnings about the optional rules that the last write left out.
    pub(super) omissions: Vec<Problem>,
    /// Whether the last write left out the rules that exempt WireGuard's packets from conntrack.
    pub(super) has_omitted_wireguard_rules: bool,
}

type Tables = BTreeMap<(TableName, Family), Chains>;

impl Iptables {
    /// Makes netd's chains equal to `rules`. Returns whether it wrote anything.
    pub(super) fn apply(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        let wanted = self.supported_tables(rules)?;
        self.converge(wanted)
    }

    fn supported_tables(&mut self, rules: &Rules) -> Result<Tables, FirewallError> {
        let (supported, omissions) = optional::keep_supported(rules).map_err(FirewallError::ReadTable)?;
        self.omissions = omissions;

        let has_exemption = |rules: &Rules| rules.chains.values().flatten().any(optional::exempts_wireguard);
        self.has_omitted_wireguard_rules = has_exemption(rules) && !has_exemption(&supported);
        Ok(planner::build_tables(&supported))
    }

    /// Like `apply`, but starts no `iptables-save` if the tables' sizes show no foreign change.
    ///
    /// The difference is then planned from the chains that were last applied. Whenever those cannot be trusted,
    /// this falls back to a full read.
    pub(super) fn update(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        let wanted = self.supported_tables(rules)?;
        // The watch covers only the tables that were in use at the last read.
        let Some(applied) = self.applied.take().filter(|applied| applied.keys().eq(wanted.keys())) else {
            return self.converge(wanted);
        };
        let (Some(watch), Some(mut runs)) = (&mut self.watch, planner::change_between(&applied, &wanted)) else {
            return self.converge(wanted);
        };
        if watch.changed()? {
            return self.converge(wanted);
        }

        runs.retain(|run| supports_family(run.family));
        let growth = |table, family| {
            let entries = |tables: &Tables| tables.get(&(table, family)).map_or(0, count_entries);
            entries(&wanted) - entries(&applied)
        };
        match self.programs.restore(&runs) {
            Ok(()) if watch.has_grown_by(growth) => {
                self.applied = Some(wanted);
                Ok(!runs.is_empty())
            }
            // Another program has written meanwhile, or one of its rules jumps to a chain that was to be deleted.
            Ok(()) | Err(FirewallError::Refused { .. }) => {
                let wrote_again = self.converge(wanted)?;
                Ok(wrote_again || !runs.is_empty())
            }
            Err(e) => Err(e),
        }
    }

    /// Reads and writes until a read finds the `wanted` chains. Returns whether it wrote anything.
    fn converge(&mut self, wanted: Tables) -> Result<bool, FirewallError> {
        self.applied = None;
        let used = used_tables(&wanted);

        let mut written = false;
        for _ in 0..ATTEMPTS {
            // Start the watch before the read, so that it misses no later change.
            let watch = FirewallWatch::poll(&used)?;
            let pending = self.plan_restores(&wanted, written)?;
            if pending.is_empty() {
                self.watch = Some(watch);
                self.applied = Some(wanted);
                return Ok(written);
            }
            written = true;
            self.programs.restore(&pending)?;
        }
        Err(FirewallError::Unsettled(ATTEMPTS))
    }

    /// Plans the restore runs. A foreign chain with one of netd's names, in either family, fails before anything is
    /// written. `follows_own_write` says that netd has just written `wanted`.
    fn plan_restores(
        &mut self,
        wanted: &Tables,
        follows_own_write: bool,
    ) -> Result<Vec<planner::RestoreRun>, FirewallError> {
        let mut pending = Vec::new();
        for family in supported_families() {
            let of_family = wanted.iter().filter(|((_, table_family), _)| *table_family == family);
            let tables: Tables = of_family.map(|(key, chains)| (*key, chains.clone())).collect();
            let saved = self.programs.save(family)?;
            let runs = planner::change(family, &saved, &tables).map_err(foreign_chain_error)?;
            if runs.is_empty() {
                self.printed_as.remove(&family);
                continue;
            }

            // iptables may print a rule differently from how netd wrote it. Accept such a spelling right after netd's
            // own write, and for as long as neither side changes.
            let is_equivalent = runs.iter().all(|run| {
                let empty = Chains::default();
                saved.looks_like(run.table, tables.get(&(run.table, family)).unwrap_or(&empty))
            });
            let spelling = (tables, saved);
            if is_equivalent && (follows_own_write || self.printed_as.get(&family) == Some(&spelling)) {
                self.printed_as.insert(family, spelling);
            } else {
                pending.extend(runs);
            }
        }
        Ok(pending)
    }

    /// Whether the size of a table has changed since the last check. If so, the next `update` reads all rules.
    pub(super) fn changed(&mut self) -> Result<bool, FirewallError> {
        let changed = self.watch.as_mut().map_or(Ok(false), FirewallWatch::changed)?;
        if changed {
            self.applied = None;
        }
        Ok(changed)
    }

    /// Whether any of netd's chains exist.
    pub(super) fn has_rules(&mut self) -> Result<bool, FirewallError> {
        for family in supported_families() {
            if self.programs.save(family)?.has_ours() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Also starts the watch, so that [`Self::changed`] reports later damage.
    pub(super) fn has_intact_rules(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        let (supported, _) = optional::keep_supported(rules).map_err(FirewallError::ReadTable)?;
        let wanted = planner::build_tables(&supported);
        self.applied = None;
        self.watch = Some(FirewallWatch::poll(&used_tables(&wanted))?);

        let mut has_rules = false;
        for family in supported_families() {
            let saved = self.programs.save(family)?;
            let mut of_family = wanted.iter().filter(|((_, table_family), _)| *table_family == family);
            if of_family.any(|((table, _), chains)| saved.is_damaged(*table, chains)) {
                return Ok(false);
            }
            has_rules |= saved.has_ours();
        }
        Ok(has_rules)
    }

    pub(super) fn has_other_rules_than(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        let wanted = self.supported_tables(rules)?;
        Ok(self.has_rules()? && !self.plan_restores(&wanted, false)?.is_empty())
    }

    /// Removes netd's chains. Returns whether there were any.
    pub(super) fn remove(&mut self) -> Result<bool, FirewallError> {
        let mut written = false;
        for family in supported_families() {
            let saved = self.programs.save(family)?;
            let runs = planner::plan_removal(family, &saved);
            self.programs.restore(&runs)?;
            written |= !runs.is_empty();
        }

        self.watch = None;
        self.applied = None;
        self.printed_as.clear();
        Ok(written)
    }

    /// Removes netd's rules, if iptables is in use at all.
    pub(super) fn remove_if_used() -> Result<bool, FirewallError> {
        let lists = [
            "/proc/thread-self/net/ip_tables_names",
            "/proc/thread-self/net/ip6_tables_names",
        ];
        let used = |path: &str| std::fs::read_to_string(path).is_ok_and(|names| !names.trim().is_empty());
        if !lists.into_iter().any(used) {
            return Ok(false);
        }
        match Self::default().remove() {
            // Without the iptables programs, netd cannot have created rules.
            Err(FirewallError::NoTool { .. }) => Ok(false),
            other => other,
        }
    }

    #[cfg(test)]
    pub(super) fn with_lock(lock: std::path::PathBuf) -> Self {
        Iptables {
            programs: Programs { lock: Some(lock) },
            ..Iptables::default()
        }
    }
}

/// The tables of `wanted` whose family the kernel has.
fn used_tables(wanted: &Tables) -> BTreeSet<(TableName, Family)> {
    wanted
        .keys()
        .copied()
        .filter(|(_, family)| supports_family(*family))
        .collect()
}

/// The IP families that the kernel has. Any other carries no packets, and so needs no rules.
fn supported_families() -> impl Iterator<Item = Family> {
    [Family::V4, Family::V6]
        .into_iter()
        .filter(|family| supports_family(*family))
}

/// Whether the calling thread's namespace has the match for SCTP, in each family that the kernel supports.
pub(super) fn matches_sctp() -> Result<bool, FirewallError> {
    for family in supported_families() {
        if !matches::has(family, "sctp").map_err(FirewallError::ReadTable)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The entries that chains take in the kernel's table. Each chain has a head and a final return (libiptc.c).
fn count_entries(chains: &Chains) -> i64 {
    let ours: usize = chains.ours.values().map(|rules| rules.len() + 2).sum();
    (ours + chains.jumps.len()) as i64
}

fn foreign_chain_error(occupied: OccupiedChain) -> FirewallError {
    FirewallError::ForeignChain {
        family: occupied.family,
        table: occupied.table,
        chain: occupied.chain,
        rule: occupied.rule,
    }
}
