//! Keeps the host's rules for the detour (docs/design/detour.md), and tells the programs whether they may use it.
//!
//! A failure is only a warning. The programs then start no detour, and all other traffic is unaffected.

use std::collections::BTreeMap;

use kernel::{
    Extent,
    bpf::{BpfError, DataPath},
    firewall::{FirewallError, OwnTable, TableWriter},
};
use mesh::{
    Family,
    rules::nft::{NftTable, detour_table},
};
use model::problem::{Explain, Problem};
use netd_agent::host;
use overlay::DesiredOverlay;

use crate::{
    kernel_cache::{KernelCache, Recheck, Rechecks},
    outcome::PassOutcome,
};

pub(super) struct DetourRules {
    writers: [(Family, TableWriter); 2],
    /// The input of the last attempt to write the tables. A failed one is repeated only at the next resync.
    attempted: KernelCache<TablesInput>,
    /// Why that attempt failed.
    warning: Option<Problem>,
}

#[derive(Clone, Copy, PartialEq)]
struct TablesInput {
    is_wanted: bool,
    /// Whether the rules also serve filtered ports.
    filters_ports: bool,
}

impl DetourRules {
    pub(super) fn new(rechecks: &Rechecks) -> Self {
        DetourRules {
            writers: [Family::V4, Family::V6].map(|family| (family, TableWriter::new(OwnTable::Detour(family)))),
            attempted: rechecks.new_cache(&[Recheck::Resync]),
            warning: None,
        }
    }

    /// Writes or removes the rules. The programs use them only while they exist.
    pub(super) fn apply(
        &mut self,
        datapath: &mut DataPath,
        desired: &DesiredOverlay,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        let input = TablesInput {
            // Like the packet filter, the rules turn conntrack on, which a node without networks does not need.
            is_wanted: !desired.networks.is_empty(),
            filters_ports: desired.filters_ports,
        };
        match (input.is_wanted, extent) {
            (true, _) => {}
            (false, Extent::All) => outcome.writes += set_ready(datapath, false)?,
            (false, Extent::Additions) => return Ok(()),
        }

        if !self.attempted.holds(&input, extent) {
            let result = self.write_tables(input, extent, outcome);
            self.warning = result.err().map(|error| describe_failure(&error));
            self.attempted.store(input, extent);
        }

        outcome.lasting_problems.extend(self.warning.clone());
        outcome.writes += set_ready(datapath, input.is_wanted && self.warning.is_none())?;
        Ok(())
    }

    fn write_tables(
        &mut self,
        input: TablesInput,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), FirewallError> {
        for (family, writer) in &mut self.writers {
            let table = if input.is_wanted && (*family == Family::V4 || host::has_ipv6()) {
                detour_table(*family, input.filters_ports)
            } else {
                NftTable::default()
            };
            outcome.writes += u64::from(writer.write(table, extent)?);
        }
        Ok(())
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
