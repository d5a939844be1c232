//! Keeps the translator between IPv6 and IPv4 running (`overlay/src/nat64.rs`).
//!
//! Its veth and routes belong to the overlay, and on IPVS its rules are among the host's. This module has the rest.
//! A failure is only a warning, so that it holds up no change for IPv4 clients, unless outdated rules stay in force.

use std::{collections::BTreeSet, path::PathBuf};

use kernel::{
    Extent,
    bpf::{BpfError, nat64},
    firewall::{FirewallError, OwnTable, TableWriter},
    rtnl::Rtnl,
};
use mesh::{
    DesiredMesh,
    ebpf::TranslatedPorts,
    rules::{
        HostRules, Published, PublishedRange,
        nft::{self, NftTable},
    },
    stale::ForwardedPorts,
};
use model::problem::{Explain, Problem};

use crate::{
    desired::nat64::ebpf_host_rules,
    kernel_cache::{KernelCache, Recheck, Rechecks},
    outcome::PassOutcome,
    pass_inputs::PassInputs,
};

/// The translator's program, on both data paths.
pub(crate) struct Nat64Program {
    pin_dir: PathBuf,
    is_attached: KernelCache<bool>,
}

impl Nat64Program {
    pub(crate) fn new(pin_dir: PathBuf, rechecks: &Rechecks) -> Self {
        Nat64Program {
            pin_dir,
            is_attached: rechecks.new_cache(&[Recheck::Resync]),
        }
    }

    /// Attaches or unpins the program. Call it after the data path has made or removed the veth.
    pub(crate) fn pass(&mut self, rtnl: &mut Rtnl, is_wanted: bool, extent: Extent, outcome: &mut PassOutcome) {
        let result = self
            .is_attached
            .ensure(is_wanted, extent, |_| match (is_wanted, extent) {
                (true, _) => nat64::attach(rtnl, &self.pin_dir),
                (false, Extent::All) => Ok(nat64::remove(&self.pin_dir).map(|()| 0)?),
                (false, Extent::Additions) => Ok(0),
            });
        match result {
            Ok(writes) => outcome.writes += writes,
            Err(e) => outcome.lasting_problems.push(describe_failure(&e)),
        }
    }

    pub(crate) fn unload(self) -> Result<(), BpfError> {
        nat64::remove(&self.pin_dir)
    }
}

/// The host's rules for translated ports on the eBPF data path.
pub(crate) struct Nat64Rules {
    writer: TableWriter,
    wanted: TranslatedPorts,
    table: KernelCache<TableInput>,
    /// The ports of the applied table, for the sweep of conntrack.
    forwarded: ForwardedPorts,
    /// Whether the sweep must hear of them: at the start, and after each write or change. The former rules may have
    /// misled flows.
    is_report_due: bool,
}

/// Everything that the table depends on.
#[derive(PartialEq)]
struct TableInput {
    /// `None` on a node without a translator, which has no table.
    host: Option<HostRules>,
    ports: TranslatedPorts,
}

impl TableInput {
    /// Builds this host's table for any selection of ports.
    fn build_table(&self, ports: &BTreeSet<Published>, ranges: &BTreeSet<PublishedRange>) -> NftTable {
        let Some(host) = &self.host else {
            return NftTable::default();
        };
        let with_ports = HostRules {
            published: ports.clone(),
            ranges: ranges.clone(),
            ..host.clone()
        };
        nft::build_table(&with_ports.nat64_rules())
    }
}

impl Nat64Rules {
    pub(crate) fn new(rechecks: &Rechecks) -> Self {
        Nat64Rules {
            writer: TableWriter::new(OwnTable::Nat64),
            wanted: TranslatedPorts::default(),
            table: rechecks.new_cache(&[Recheck::Resync]),
            forwarded: ForwardedPorts::default(),
            is_report_due: true,
        }
    }

    /// Takes the ports of all services.
    pub(crate) fn set_services(&mut self, mesh: &DesiredMesh) {
        self.wanted = TranslatedPorts::of(mesh);
        // The new ports share no memory with the cached ones, so each comparison of the two would visit them all.
        self.table.clear();
    }

    /// Takes the ports of some changed services.
    pub(crate) fn replace_services(&mut self, before: &DesiredMesh, after: &DesiredMesh) {
        self.wanted.replace(before, after);
    }

    /// Whether the kernel's table has the wanted ports.
    pub(crate) fn is_applied(&self) -> bool {
        self.table.applied().is_some_and(|applied| applied.ports == self.wanted)
    }

    pub(crate) fn apply(&mut self, pass: &PassInputs<'_>, outcome: &mut PassOutcome) {
        let wanted = TableInput {
            host: ebpf_host_rules(pass.intent, &pass.host),
            ports: self.wanted.clone(),
        };
        if self.table.holds(&wanted, pass.extent) {
            return;
        }

        let applied = self.table.take();
        let result = match applied.and_then(|applied| self.write_changed_ports(&applied, &wanted)) {
            Some(wrote) => Ok(wrote),
            None => self.write_all_ports(&wanted, pass.extent),
        };
        match result {
            Ok(wrote) => {
                outcome.writes += u64::from(wrote);
                self.is_report_due |= wrote;
                self.table.store(wanted, pass.extent);
            }
            // An older table may admit clients that an allow list no longer names.
            Err(e) if self.writer.exists().unwrap_or(true) => outcome.problems.push(describe_failure(&e)),
            Err(e) => outcome.lasting_problems.push(describe_failure(&e)),
        }
    }

    /// Returns the applied ports once after a start, and once after each write or change.
    pub(crate) fn take_changed_ports(&mut self) -> Option<ForwardedPorts> {
        self.table.applied()?;
        std::mem::take(&mut self.is_report_due).then(|| self.forwarded.clone())
    }

    /// Writes the ports in which `wanted` differs from `applied`. Returns whether that needed a write.
    ///
    /// Returns `None` if the whole table must be compared: the host or a range has changed, a list gets its first entry
    /// or loses its last, or the kernel has refused the change.
    fn write_changed_ports(&mut self, applied: &TableInput, wanted: &TableInput) -> Option<bool> {
        if applied.host != wanted.host {
            return None;
        }
        let [before, after] = applied.ports.changed_ports(&wanted.ports)?;

        // Ranges have no entries in the lists.
        let no_ranges = BTreeSet::new();
        let wrote = self.writer.replace_elements(
            &wanted.build_table(&before, &no_ranges),
            &wanted.build_table(&after, &no_ranges),
        )?;
        self.forwarded.replace_ports(&before, &after);
        Some(wrote)
    }

    /// Compares the whole table with the kernel's. Returns whether that needed a write.
    fn write_all_ports(&mut self, wanted: &TableInput, extent: Extent) -> Result<bool, FirewallError> {
        let ports = wanted.ports.ports();
        tracing::debug!(ports = ports.len(), "comparing the translator's whole table");
        let wrote = self
            .writer
            .write(wanted.build_table(&ports, &wanted.ports.ranges), extent)?;

        let forwarded = ForwardedPorts::new(&ports, &wanted.ports.ranges);
        self.is_report_due |= forwarded != self.forwarded;
        self.forwarded = forwarded;
        Ok(wrote)
    }
}

fn describe_failure(error: &impl Explain) -> Problem {
    error
        .explain()
        .context("this node cannot translate IPv6 clients to IPv4")
        .or_remedy("netctl cluster update nat64=off")
}
