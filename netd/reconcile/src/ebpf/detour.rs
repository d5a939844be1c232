//! Keeps the host's rules for the detour (docs/design/detour.md), and tells the programs whether they may use it.
//!
//! A failure is only a warning. The programs then start no detour, and all other traffic is unaffected.

use std::collections::BTreeMap;

use kernel::{
    bpf::{BpfError, DataPath},
    firewall::{FirewallError, OwnTable, TableWriter},
};
use mesh::{
    Family,
    rules::nft::{NftTable, detour_table},
};
use model::problem::{Explain, Problem};
use netd_agent::host;

use crate::outcome::PassOutcome;

#[derive(Default)]
pub(super) struct DetourRules {
    /// Stays open, because closing its socket waits for the kernel.
    writers: BTreeMap<Family, TableWriter>,
    /// Whether the rules were wanted at the last attempt to write them. `None` forces a comparison.
    attempted: Option<bool>,
    /// Whether the rules also serve filtered ports.
    filters_ports: bool,
    /// Why that attempt failed.
    warning: Option<Problem>,
}

impl DetourRules {
    pub(super) fn request_resync(&mut self) {
        self.attempted = None;
    }

    pub(super) fn set_filters_ports(&mut self, filters_ports: bool) {
        if std::mem::replace(&mut self.filters_ports, filters_ports) != filters_ports {
            self.request_resync();
        }
    }

    /// Writes or removes the rules. The programs use them only while they exist.
    pub(super) fn pass(
        &mut self,
        datapath: &mut DataPath,
        is_wanted: bool,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        if !is_wanted {
            outcome.writes += set_ready(datapath, false)?;
        }
        if self.attempted.replace(is_wanted) != Some(is_wanted) {
            let families: &[Family] = match (is_wanted, host::has_ipv6()) {
                (false, _) => &[],
                (true, false) => &[Family::V4],
                (true, true) => &[Family::V4, Family::V6],
            };
            let result = self.apply(families).map(|wrote| outcome.writes += u64::from(wrote));
            self.warning = result.err().map(|error| describe_failure(&error));
        }

        outcome.lasting_problems.extend(self.warning.clone());
        outcome.writes += set_ready(datapath, is_wanted && self.warning.is_none())?;
        Ok(())
    }

    pub(super) fn remove(&mut self) -> Result<(), FirewallError> {
        self.attempted = None;
        self.apply(&[]).map(drop)
    }

    fn apply(&mut self, families: &[Family]) -> Result<bool, FirewallError> {
        let mut wrote = false;
        for family in [Family::V4, Family::V6] {
            let table = if families.contains(&family) {
                detour_table(family, self.filters_ports)
            } else {
                NftTable::default()
            };
            let writer = self
                .writers
                .entry(family)
                .or_insert_with(|| TableWriter::new(OwnTable::Detour(family)));
            wrote |= writer.apply(table)?;
        }
        Ok(wrote)
    }
}

/// Returns the number of writes.
fn set_ready(datapath: &mut DataPath, is_ready: bool) -> Result<u64, BpfError> {
    let cells = BTreeMap::from([(0, u32::from(is_ready))]);
    Ok(datapath.detour_ready.sync(&cells)?.writes())
}

fn describe_failure(error: &FirewallError) -> Problem {
    error.explain().context(
        "this node loses fragments that arrive out of order, and the replies of flows that it masquerades as a \
         published port",
    )
}
