//! Keeps the host's rules for the detour (docs/design/detour.md), and tells the programs whether they may use it.
//!
//! The programs can neither reassemble fragments nor ask conntrack. They leave a packet that needs either to the host,
//! and these rules send it back to them.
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
    kernel_cache::{Expiry, KernelCache, Recheck, Rechecks},
    outcome::PassOutcome,
};

pub(super) struct DetourRules {
    writers: [(Family, TableWriter); 2],
    tables: KernelCache<TablesInput>,
    /// The input and the error of the last write, if that has failed.
    failure: Option<(TablesInput, Problem)>,
    /// When that write is repeated. A kernel that lacks a module would refuse it in every pass.
    retry: Expiry,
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
            tables: rechecks.new_cache(&[Recheck::Resync]),
            failure: None,
            retry: rechecks.new_expiry(&[Recheck::Resync]),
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

        let is_retry_due = self.retry.take_due();
        self.failure.take_if(|(failed, _)| is_retry_due || *failed != input);
        if self.failure.is_none() {
            let write = |input: &TablesInput| write_tables(&mut self.writers, *input, extent);
            match self.tables.ensure(input, extent, write) {
                Ok(writes) => outcome.writes += writes,
                Err(error) => self.failure = Some((input, describe_failure(&error, input))),
            }
        }

        if let Some((_, problem)) = &self.failure {
            outcome.lasting_problems.push(problem.clone());
        }
        outcome.writes += set_ready(datapath, input.is_wanted && self.failure.is_none())?;
        Ok(())
    }
}

/// Returns the number of writes.
///
/// If the kernel refuses the table for IPv6, the one for IPv4 stays. The programs then start no detour in either family.
fn write_tables(
    writers: &mut [(Family, TableWriter)],
    input: TablesInput,
    extent: Extent,
) -> Result<u64, FirewallError> {
    let mut writes = 0;
    for (family, writer) in writers {
        let table = if input.is_wanted && (*family == Family::V4 || host::has_ipv6()) {
            detour_table(*family, input.filters_ports)
        } else {
            NftTable::default()
        };
        writes += u64::from(writer.write(table, extent)?);
    }
    Ok(writes)
}

/// Returns the number of writes.
fn set_ready(datapath: &mut DataPath, is_ready: bool) -> Result<u64, BpfError> {
    let cells = BTreeMap::from([(0, u32::from(is_ready))]);
    Ok(datapath.detour_ready.sync(&cells)?.writes())
}

fn describe_failure(error: &FirewallError, input: TablesInput) -> Problem {
    let consequence = if input.is_wanted {
        "this node loses fragments that arrive out of order, and the replies of flows that it masquerades as a \
         published port"
    } else {
        "cannot remove the unused tables netd-detour"
    };
    error.explain().context(consequence).into_warning()
}
