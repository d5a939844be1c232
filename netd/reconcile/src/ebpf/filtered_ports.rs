//! Keeps the rules and the bitmap that lead clients through the host's firewall (docs/design/filtered-ports.md).
//!
//! A port is filtered before the programs serve it, and for as long as they do. So the caller announces the services,
//! calls [`FilteredPorts::add_new_ports`], writes the balancing maps, and calls [`FilteredPorts::remove_old_ports`].

use std::collections::BTreeSet;

use kernel::{
    bpf::{BpfError, DataPath},
    firewall::{FirewallError, OwnTable, TableWriter},
};
use mesh::{
    DesiredMesh,
    filtered_ports::{ConcernedPorts, FilteredPort, encode_bitmap},
    rules::nft::{FilterTableOptions, filter_table},
    stale::ForwardedPorts,
};
use model::problem::{Explain, Problem};
use overlay::names;

use crate::{outcome::PassOutcome, stale::ConntrackSweep};

#[derive(Default)]
pub(super) struct FilteredPorts {
    /// Stays open, because it caches the kernel's table.
    table: Option<TableWriter>,
    lacks_zones: bool,
    /// The numbers that the host's rules name.
    named: ConcernedPorts,
    /// The same with the ports in host mode that lead to them.
    concerned: ConcernedPorts,
    wanted: BTreeSet<FilteredPort>,
    /// The ports that the table had after its last write.
    written: BTreeSet<FilteredPort>,
    /// Whether the table and the bitmap are known to have exactly the wanted ports.
    is_applied: bool,
    /// Whether the sweep of conntrack must hear of a change.
    has_changed: bool,
    /// Whether the host's rules have caused that change.
    has_new_rules: bool,
}

impl FilteredPorts {
    pub(super) fn request_resync(&mut self) {
        self.is_applied = false;
    }

    pub(super) fn is_applied(&self) -> bool {
        self.is_applied
    }

    /// Takes the numbers that the host's rules name. Returns whether [`Self::set_services`] must follow.
    pub(super) fn set_named_ports(&mut self, named: &ConcernedPorts) -> bool {
        let has_changed = self.named != *named;
        if has_changed {
            tracing::debug!(?named, "the host's rules concern other ports");
            self.named = named.clone();
            self.has_new_rules = true;
        }
        has_changed
    }

    pub(super) fn set_services(&mut self, mesh: &DesiredMesh) {
        self.concerned = self.named.clone();
        // One port's number may be the target of another.
        while self.concerned.add_host_mode_ports(mesh) {}
        self.wanted = self.concerned.select(mesh);
        self.is_applied &= self.wanted == self.written;
    }

    /// Takes some changed services. Returns `false` if the change may affect others, so that all must be set.
    pub(super) fn replace_services(&mut self, before: &DesiredMesh, after: &DesiredMesh) -> bool {
        if self.concerned.add_host_mode_ports(after) {
            return false;
        }

        let old = self.concerned.select(before);
        let new = self.concerned.select(after);
        if old != new {
            self.wanted.retain(|port| !old.contains(port));
            self.wanted.extend(new);
            self.is_applied = false;
        }
        true
    }

    /// Filters the wanted ports beside the present ones. If the rules cannot be written, their bits close these ports.
    pub(super) fn add_new_ports(
        &mut self,
        datapath: &mut DataPath,
        only_add: bool,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        if self.is_applied || self.wanted.is_empty() {
            return Ok(());
        }
        // A possibly stale view must not replace the rules of an earlier run.
        let keeps_table = only_add && self.written.is_empty() && self.writer().exists().unwrap_or(false);
        if !keeps_table {
            self.write_table(&self.written | &self.wanted, outcome);
        }

        let mut cells = encode_bitmap(&self.wanted);
        for (cell, bits) in datapath.filtered_ports.get_all() {
            *cells.entry(*cell).or_default() |= bits;
        }
        outcome.writes += datapath.filtered_ports.sync(&cells)?.writes();
        Ok(())
    }

    pub(super) fn remove_old_ports(
        &mut self,
        datapath: &mut DataPath,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        if !self.is_applied {
            outcome.writes += datapath.filtered_ports.sync(&encode_bitmap(&self.wanted))?.writes();
            self.is_applied = self.write_table(self.wanted.clone(), outcome);
        }
        Ok(())
    }

    /// Removes all ports if no rule names any. That must precede the removal of their veth.
    pub(super) fn remove_if_unneeded(
        &mut self,
        datapath: &mut DataPath,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        if !self.named.is_empty() {
            return Ok(());
        }
        self.is_applied &= std::mem::take(&mut self.wanted).is_empty();
        self.remove_old_ports(datapath, outcome)
    }

    pub(super) fn report_changes(&mut self, sweep: &mut ConntrackSweep) {
        if std::mem::take(&mut self.has_changed) {
            sweep.note_filtered_ports(
                ForwardedPorts::of_filtered(&self.written),
                std::mem::take(&mut self.has_new_rules),
            );
        }
    }

    pub(super) fn remove(&mut self) -> Result<(), FirewallError> {
        *self = FilteredPorts::default();
        self.writer().remove().map(drop)
    }

    /// Returns whether the table now has `ports`. A failure goes to `outcome`.
    fn write_table(&mut self, ports: BTreeSet<FilteredPort>, outcome: &mut PassOutcome) -> bool {
        match self.apply_table(&ports) {
            Ok(wrote) => {
                outcome.writes += u64::from(wrote);
                self.has_changed |= wrote || self.written != ports;
                self.written = ports;
                true
            }
            // The table is not needed, and a kernel without nf_tables has none to remove.
            Err(FirewallError::Missing { .. }) if ports.is_empty() => true,
            Err(error) => {
                let problem = describe_failure(&error);
                if !outcome.problems.contains(&problem) {
                    outcome.problems.push(problem);
                }
                false
            }
        }
    }

    fn apply_table(&mut self, ports: &BTreeSet<FilteredPort>) -> Result<bool, FirewallError> {
        let build = |has_zones| {
            filter_table(
                ports,
                FilterTableOptions {
                    device: names::FILTER,
                    routed_destinations: names::FILTER_DESTINATIONS,
                    has_zones,
                },
            )
        };
        let has_zones = !self.lacks_zones;
        match self.writer().apply(build(has_zones)) {
            Err(FirewallError::Missing { .. }) if has_zones => {
                let wrote = self.writer().apply(build(false))?;
                self.lacks_zones = true;
                Ok(wrote)
            }
            result => result,
        }
    }

    fn writer(&mut self) -> &mut TableWriter {
        self.table.get_or_insert_with(|| TableWriter::new(OwnTable::Filter))
    }
}

fn describe_failure(error: &FirewallError) -> Problem {
    error
        .explain()
        .context(
            "this node cannot lead clients through the host's firewall, so the ports that its rules concern may be \
             closed",
        )
        .or_remedy("netctl cluster update protection=standard")
}
