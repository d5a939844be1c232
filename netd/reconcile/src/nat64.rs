//! Keeps the translator between IPv6 and IPv4 running (docs/design/nat64.md).
//!
//! Its veth and routes belong to the overlay, and on IPVS its rules are among the host's. This module has the rest.
//! A failure is only a warning, so that it holds up no change for IPv4 clients, unless outdated rules stay in force.

use std::{collections::BTreeSet, path::PathBuf};

use kernel::{
    bpf::{BpfError, nat64},
    firewall::{FirewallError, OwnTable, TableWriter},
    rtnl::Rtnl,
};
use mesh::{
    DesiredMesh,
    ebpf::TranslatedPorts,
    rules::{Rules, nft::build_table},
    stale::ForwardedPorts,
};
use model::problem::{Explain, Problem};

use crate::{
    desired::{ViewInputs, nat64::ebpf_rules},
    outcome::PassOutcome,
};

/// The translator's program, on both data paths.
pub(crate) struct Nat64Program {
    pin_dir: PathBuf,
    /// Whether the program was wanted when the kernel last matched. `None` forces a comparison.
    applied: Option<bool>,
}

impl Nat64Program {
    pub(crate) fn new(pin_dir: PathBuf) -> Self {
        Nat64Program { pin_dir, applied: None }
    }

    pub(crate) fn request_resync(&mut self) {
        self.applied = None;
    }

    /// Attaches or unpins the program. Call it after the data path has made or removed the veth.
    pub(crate) fn pass(&mut self, rtnl: &mut Rtnl, is_wanted: bool, outcome: &mut PassOutcome) {
        if self.applied == Some(is_wanted) {
            return;
        }
        let result = if is_wanted {
            nat64::attach(rtnl, &self.pin_dir).map(|writes| outcome.writes += writes)
        } else {
            self.unload().map_err(Into::into)
        };
        self.applied = result.is_ok().then_some(is_wanted);
        outcome
            .lasting_problems
            .extend(result.err().map(|e| describe_failure(&e)));
    }

    pub(crate) fn unload(&mut self) -> Result<(), BpfError> {
        self.applied = None;
        nat64::remove(&self.pin_dir)
    }
}

/// The host's rules for translated ports on the eBPF data path.
#[derive(Default)]
pub(crate) struct Nat64Rules {
    /// Stays open, because it caches the kernel's table.
    table: Option<TableWriter>,
    wanted: TranslatedPorts,
    /// What the kernel has. `None` forces a comparison of the whole table.
    applied: Option<AppliedPorts>,
    /// The ports that the sweep of conntrack knows. `None` after a write, since the former rules may have misled flows.
    reported: Option<ForwardedPorts>,
}

struct AppliedPorts {
    ports: TranslatedPorts,
    /// The same ports, for the sweep of conntrack.
    forwarded: ForwardedPorts,
}

impl Nat64Rules {
    pub(crate) fn request_resync(&mut self) {
        self.applied = None;
    }

    /// Takes the ports of all services, and forces a comparison of the whole table.
    ///
    /// The rules also depend on the host and on the setting `nat64`. A change of either leads here, because
    /// [`MeshFollower::follow`](crate::desired::MeshFollower::follow) refuses it.
    pub(crate) fn set_services(&mut self, mesh: &DesiredMesh) {
        self.wanted = TranslatedPorts::of(mesh);
        self.applied = None;
    }

    /// Takes the ports of some changed services.
    pub(crate) fn replace_services(&mut self, before: &DesiredMesh, after: &DesiredMesh) {
        self.wanted.replace(before, after);
    }

    /// Whether [`Self::apply`] has nothing to do.
    pub(crate) fn is_applied(&self) -> bool {
        self.applied
            .as_ref()
            .is_some_and(|applied| applied.ports == self.wanted)
    }

    pub(crate) fn apply(&mut self, view: &ViewInputs, only_add: bool, outcome: &mut PassOutcome) {
        if self.is_applied() {
            return;
        }

        // Only a success restores `self.applied`, so a comparison of the whole table follows any failure. With
        // `only_add` the view may be stale, and must replace no port.
        let applied = self.applied.take().filter(|_| !only_add);
        let result = match applied.and_then(|applied| self.write_changed_ports(applied, view)) {
            Some(wrote) => Ok(wrote),
            None => self.write_all_ports(view, only_add),
        };
        match result {
            Ok(wrote) => {
                outcome.writes += u64::from(wrote);
                if wrote {
                    self.reported = None;
                }
            }
            Err(e) => {
                // An older table may admit clients that an allow list no longer names.
                if self.table.as_mut().is_some_and(|table| table.exists().unwrap_or(true)) {
                    outcome.problems.push(describe_failure(&e));
                } else {
                    outcome.lasting_problems.push(describe_failure(&e));
                }
            }
        }
    }

    /// Returns the applied ports once after a start, and once after each write or change.
    pub(crate) fn take_changed_ports(&mut self) -> Option<ForwardedPorts> {
        let forwarded = &self.applied.as_ref()?.forwarded;
        let former = self.reported.replace(forwarded.clone());
        (former != self.reported).then(|| forwarded.clone())
    }

    pub(crate) fn remove(&mut self) -> Result<(), FirewallError> {
        self.applied = None;
        self.write(&Rules::default(), false).map(drop)
    }

    /// Writes the ports that differ from `applied`. Returns whether that needed a write.
    ///
    /// Returns `None` if the whole table must be compared: a range has changed, a list gets its first entry or loses
    /// its last, or the kernel has refused the change.
    fn write_changed_ports(&mut self, mut applied: AppliedPorts, view: &ViewInputs) -> Option<bool> {
        let [before, after] = applied.ports.changed_ports(&self.wanted)?;
        // Ranges have no entries in the lists.
        let no_ranges = BTreeSet::new();
        let wrote = self.table.as_mut()?.replace_elements(
            &build_table(&ebpf_rules(&view.intent, &view.host, &before, &no_ranges)),
            &build_table(&ebpf_rules(&view.intent, &view.host, &after, &no_ranges)),
        )?;

        applied.ports = self.wanted.clone();
        applied.forwarded.replace_ports(&before, &after);
        self.applied = Some(applied);
        Some(wrote)
    }

    /// Compares the whole table with the kernel's. Returns whether that needed a write.
    fn write_all_ports(&mut self, view: &ViewInputs, only_add: bool) -> Result<bool, FirewallError> {
        let ports = self.wanted.ports();
        tracing::debug!(ports = ports.len(), "comparing the translator's whole table");
        let rules = ebpf_rules(&view.intent, &view.host, &ports, &self.wanted.ranges);
        let wrote = self.write(&rules, only_add)?;
        if !only_add {
            self.applied = Some(AppliedPorts {
                ports: self.wanted.clone(),
                forwarded: ForwardedPorts::new(&ports, &self.wanted.ranges),
            });
        }
        Ok(wrote)
    }

    fn write(&mut self, rules: &Rules, only_add: bool) -> Result<bool, FirewallError> {
        let table = match &mut self.table {
            Some(table) => table,
            None => self.table.insert(TableWriter::new(OwnTable::Nat64)),
        };
        // A possibly stale view must not replace existing rules.
        if only_add && table.exists()? {
            return Ok(false);
        }
        table.apply(build_table(rules))
    }
}

fn describe_failure(error: &impl Explain) -> Problem {
    error
        .explain()
        .context("this node cannot translate IPv6 clients to IPv4")
        .or_remedy("netctl cluster update nat64=off")
}
