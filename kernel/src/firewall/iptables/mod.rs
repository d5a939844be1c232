//! The iptables-legacy backend, which maintains the chains `NETD-*`.

mod lock;
pub(super) mod matches;
mod run;

use std::collections::{BTreeMap, BTreeSet};

use mesh::lower::ipvs::{
    Family,
    rules::{
        Rules, TableName,
        iptables::{self as wanted, Chains, OccupiedChain, Saved},
    },
};

pub(super) use self::run::{LOCK_SECONDS, lock_path};
use self::run::{Programs, speaks};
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
    spelled: BTreeMap<Family, (Tables, Saved)>,
    /// The chains that the kernel had when `watch` began.
    held: Option<Tables>,
}

type Tables = BTreeMap<(TableName, Family), Chains>;

impl Iptables {
    pub(super) fn apply(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        self.read_and_write(wanted::tables(rules))
    }

    /// Like `apply`, but starts no `iptables-save` if the tables' sizes show no foreign change.
    pub(super) fn update(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        let all = wanted::tables(rules);
        let Some(held) = self.held.take().filter(|held| held.keys().eq(all.keys())) else {
            return self.read_and_write(all);
        };
        let (Some(watch), Some(mut runs)) = (&mut self.watch, wanted::change_between(&held, &all)) else {
            return self.read_and_write(all);
        };
        if watch.changed()? {
            return self.read_and_write(all);
        }
        runs.retain(|run| speaks(run.family));
        let growth = |table, family| {
            let entries = |tables: &Tables| tables.get(&(table, family)).map_or(0, entries);
            entries(&all) - entries(&held)
        };
        match self.programs.restore(&runs) {
            Ok(()) if watch.has_grown_by(growth) => {
                self.held = Some(all);
                Ok(!runs.is_empty())
            }
            // Somebody else has written meanwhile, or leads into a chain that was to go.
            Ok(()) | Err(FirewallError::Refused { .. }) => Ok(self.read_and_write(all)? || !runs.is_empty()),
            Err(e) => Err(e),
        }
    }

    fn read_and_write(&mut self, all: Tables) -> Result<bool, FirewallError> {
        self.held = None;
        let used: BTreeSet<_> = all.keys().copied().filter(|(_, f)| speaks(*f)).collect();
        let mut written = false;
        for _ in 0..ATTEMPTS {
            let watch = FirewallWatch::poll(&used)?;
            let todo = self.plan_restores(&all, written)?;
            if todo.is_empty() {
                self.watch = Some(watch);
                self.held = Some(all);
                return Ok(written);
            }
            written = true;
            self.programs.restore(&todo)?;
        }
        Err(FirewallError::Unsettled(ATTEMPTS))
    }

    /// Plans the restore runs. A foreign chain with one of netd's names, in either family, fails before anything is
    /// written.
    fn plan_restores(&mut self, all: &Tables, written: bool) -> Result<Vec<wanted::RestoreRun>, FirewallError> {
        let mut todo = Vec::new();
        for family in [Family::V4, Family::V6] {
            // A family that the kernel lacks carries no packets.
            if !speaks(family) {
                continue;
            }
            let of_family = all.iter().filter(|((_, f), _)| *f == family);
            let tables: Tables = of_family.map(|(k, v)| (*k, v.clone())).collect();
            let saved = self.programs.save(family)?;
            let runs = wanted::change(family, &saved, &tables).map_err(foreign)?;
            let there = runs.iter().all(|run| {
                let none = Chains::default();
                saved.looks_like(run.table, tables.get(&(run.table, family)).unwrap_or(&none))
            });
            if runs.is_empty() {
                self.spelled.remove(&family);
            } else if there && (written || self.spelled.get(&family) == Some(&(tables.clone(), saved.clone()))) {
                self.spelled.insert(family, (tables, saved));
            } else {
                todo.extend(runs);
            }
        }
        Ok(todo)
    }

    pub(super) fn changed(&mut self) -> Result<bool, FirewallError> {
        let changed = self.watch.as_mut().map_or(Ok(false), FirewallWatch::changed)?;
        if changed {
            self.held = None;
        }
        Ok(changed)
    }

    pub(super) fn is_there(&mut self) -> Result<bool, FirewallError> {
        for family in [Family::V4, Family::V6].into_iter().filter(|f| speaks(*f)) {
            if self.programs.save(family)?.has_ours() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn remove(&mut self) -> Result<bool, FirewallError> {
        let mut written = false;
        for family in [Family::V4, Family::V6] {
            if !speaks(family) {
                continue;
            }
            let saved = self.programs.save(family)?;
            let runs = wanted::removal(family, &saved);
            self.programs.restore(&runs)?;
            written |= !runs.is_empty();
        }
        self.watch = None;
        self.held = None;
        self.spelled.clear();
        Ok(written)
    }

    /// Removes netd's rules, if iptables is in use at all.
    pub(super) fn remove_if_used() -> Result<bool, FirewallError> {
        let lists = [
            "/proc/thread-self/net/ip_tables_names",
            "/proc/thread-self/net/ip6_tables_names",
        ];
        let used = |l: &str| std::fs::read_to_string(l).is_ok_and(|names| !names.trim().is_empty());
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

/// Whether the calling thread's namespace has the match for SCTP, in each family that the kernel speaks.
pub(super) fn matches_sctp() -> Result<bool, FirewallError> {
    for family in [Family::V4, Family::V6].into_iter().filter(|f| speaks(*f)) {
        if !matches::has(family, "sctp").map_err(FirewallError::Look)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The entries that chains take in the kernel's table. Each chain has a head and a final return (libiptc.c).
fn entries(chains: &Chains) -> i64 {
    let ours: usize = chains.ours.values().map(|rules| rules.len() + 2).sum();
    (ours + chains.jumps.len()) as i64
}

fn foreign(f: OccupiedChain) -> FirewallError {
    FirewallError::ForeignChain {
        family: f.family,
        table: f.table,
        chain: f.chain,
        rule: f.rule,
    }
}
