//! Keeps the rules and the bitmap that lead clients through the host's firewall (`mesh/src/filtered_ports.rs`).
//!
//! A port is filtered before the programs serve it, and for as long as they do. So the caller announces the services,
//! calls [`FilteredPorts::add_new_ports`], writes the balancing maps, and calls [`FilteredPorts::remove_old_ports`].
//!
//! A port thus gets its rules, then its bit, then its entry in `services`, and loses them in the opposite order. If the
//! rules are missing, the bit leaves the packets to the host itself, which refuses them.

use std::collections::BTreeSet;

use kernel::{
    Extent,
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

use crate::{
    kernel_cache::{KernelCache, Recheck, Rechecks},
    outcome::PassOutcome,
    stale::ConntrackSweep,
};

pub(super) struct FilteredPorts {
    writer: TableWriter,
    options: FilterTableOptions,
    /// The numbers that the host's rules name.
    named: ConcernedPorts,
    /// The same with the ports in host mode that lead to them.
    concerned: ConcernedPorts,
    wanted: BTreeSet<FilteredPort>,
    /// The ports that the table had after its last write. The cache is add-only after [`Self::add_new_ports`], which
    /// leaves old ports in place, and applied after [`Self::remove_old_ports`].
    written: KernelCache<BTreeSet<FilteredPort>>,
    /// Whether the sweep of conntrack must hear of a change.
    has_changed: bool,
    /// Whether the host's rules have caused that change.
    has_new_rules: bool,
}

impl FilteredPorts {
    pub(super) fn new(rechecks: &Rechecks) -> Self {
        FilteredPorts {
            writer: TableWriter::new(OwnTable::Filter),
            options: FilterTableOptions {
                device: names::FILTER,
                routed_destinations: names::FILTER_DESTINATIONS,
                has_zones: true,
            },
            named: ConcernedPorts::default(),
            concerned: ConcernedPorts::default(),
            wanted: BTreeSet::new(),
            written: rechecks.new_cache(&[Recheck::Resync, Recheck::Reread]),
            has_changed: false,
            has_new_rules: false,
        }
    }

    pub(super) fn is_applied(&self) -> bool {
        self.written.applied().is_some()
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
        if !self.written.holds(&self.wanted, Extent::All) {
            self.written.expire();
        }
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
            self.written.expire();
        }
        true
    }

    /// Filters the wanted ports beside the present ones. If the rules cannot be written, their bits close these ports.
    pub(super) fn add_new_ports(
        &mut self,
        datapath: &mut DataPath,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        if self.is_applied() || self.wanted.is_empty() {
            return Ok(());
        }

        let ports = match self.written.last_stored() {
            Some(written) => Some(written | &self.wanted),
            // A possibly stale view must not replace the rules of an earlier run.
            None if extent == Extent::Additions && self.writer.is_intact().unwrap_or(false) => None,
            None => Some(self.wanted.clone()),
        };
        if let Some(ports) = ports {
            self.write_table(ports, Extent::Additions, outcome);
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
        if !self.is_applied() {
            outcome.writes += datapath.filtered_ports.sync(&encode_bitmap(&self.wanted))?.writes();
            self.write_table(self.wanted.clone(), Extent::All, outcome);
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
        if !self.wanted.is_empty() {
            self.wanted.clear();
            self.written.expire();
        }
        self.remove_old_ports(datapath, outcome)
    }

    pub(super) fn report_changes(&mut self, sweep: &mut ConntrackSweep) {
        if std::mem::take(&mut self.has_changed)
            && let Some(written) = self.written.last_stored()
        {
            sweep.note_filtered_ports(
                ForwardedPorts::of_filtered(written),
                std::mem::take(&mut self.has_new_rules),
            );
        }
    }

    /// Makes the table have exactly `ports`. `extent` tells the cache whether the caller has only added ports to the
    /// former ones. A failure goes to `outcome`.
    fn write_table(&mut self, ports: BTreeSet<FilteredPort>, extent: Extent, outcome: &mut PassOutcome) {
        match self.apply_table(&ports) {
            Ok(wrote) => {
                outcome.writes += u64::from(wrote);
                let former = self.written.last_stored();
                self.has_changed |= wrote || former.map_or(!ports.is_empty(), |former| *former != ports);
                self.written.store(ports, extent);
            }
            // The table is not needed, and a kernel without nf_tables has none to remove.
            Err(FirewallError::Missing { .. }) if ports.is_empty() => self.written.store(ports, extent),
            Err(error) => {
                let problem = describe_failure(&error);
                if !outcome.problems.contains(&problem) {
                    outcome.problems.push(problem);
                }
            }
        }
    }

    /// Writes the table, without the rule for zones if the kernel lacks them. Returns whether that needed a write.
    fn apply_table(&mut self, ports: &BTreeSet<FilteredPort>) -> Result<bool, FirewallError> {
        match self.writer.apply(filter_table(ports, self.options)) {
            Err(FirewallError::Missing { .. }) if self.options.has_zones => {
                let without_zones = FilterTableOptions {
                    has_zones: false,
                    ..self.options
                };
                let wrote = self.writer.apply(filter_table(ports, without_zones))?;
                self.options = without_zones;
                Ok(wrote)
            }
            result => result,
        }
    }
}

fn describe_failure(error: &FirewallError) -> Problem {
    error
        .explain()
        .context(
            "this node cannot lead clients through the host's firewall, so the ports that its rules concern may be \
             closed",
        )
        .or_remedy(
            "replace the host's forwarding rules for these ports by: netctl service update NAME --allow-from SUBNET",
        )
}
