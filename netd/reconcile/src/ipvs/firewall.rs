//! Keeps the packet rules of one namespace, and writes them only when their input has changed.

use kernel::{Extent, firewall::Firewall, netns::Netns};
use mesh::rules;

use crate::{
    error::KernelError,
    kernel_cache::{KernelCache, Recheck, Rechecks},
};

/// The packet filter of a namespace.
pub(super) struct NamespaceFirewall<T> {
    pub(super) firewall: Firewall,
    /// The input of the installed rules.
    pub(super) installed: KernelCache<T>,
    /// Set at the start and by each write, until the sweep of stale flows has heard of it.
    pub(super) has_changed: bool,
    /// The same for a write over unknown rules, which may have misled any flow.
    pub(super) was_repaired: bool,
}

impl<T: PartialEq> NamespaceFirewall<T> {
    pub(super) fn open(netns: &Netns, rechecks: &Rechecks) -> Result<Self, KernelError> {
        Ok(NamespaceFirewall {
            firewall: Firewall::open(netns)?,
            installed: rechecks.new_cache(&[Recheck::Reread]),
            has_changed: true,
            was_repaired: false,
        })
    }

    /// Installs the rules for `wanted`. Returns the number of writes.
    pub(super) fn apply(
        &mut self,
        wanted: T,
        extent: Extent,
        build_rules: impl Fn(&T) -> rules::Rules,
    ) -> Result<u64, KernelError> {
        if self.installed.holds(&wanted, extent) {
            return Ok(0);
        }

        let rules = build_rules(&wanted);
        // A possibly stale view may replace the rules only after another program has damaged them.
        if extent == Extent::Additions && self.firewall.has_intact_rules(&rules)? {
            return Ok(0);
        }

        let was_unknown = self.installed.take().is_none();
        let wrote = if was_unknown {
            self.firewall.apply(&rules)?
        } else {
            self.firewall.update(&rules)?
        };
        self.installed.store(wanted, extent);
        self.has_changed |= wrote;
        self.was_repaired |= wrote && was_unknown;
        Ok(u64::from(wrote))
    }

    /// Stops trusting the installed rules and returns true if another program has changed them, or if the check fails.
    pub(super) fn invalidate_if_changed(&mut self) -> bool {
        let changed = self.firewall.changed().unwrap_or(true);
        if changed {
            self.installed.expire();
        }
        changed
    }
}
