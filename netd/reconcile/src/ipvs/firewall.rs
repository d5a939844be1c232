//! Keeps the packet rules of one namespace, and writes them only when their input has changed.

use kernel::{Extent, firewall::Firewall, netns::Netns};
use mesh::rules;

use crate::error::KernelError;

/// The packet filter of a namespace.
pub(super) struct NamespaceFirewall<T> {
    pub(super) firewall: Firewall,
    /// The input of the installed rules; `None` forces a resync.
    pub(super) installed: Option<T>,
    /// What `installed` was before a resync.
    former: Option<T>,
    /// Set at the start and by each write, until the sweep of stale flows has heard of it.
    pub(super) has_changed: bool,
    /// The same for a write over unknown rules, which may have misled any flow.
    pub(super) was_repaired: bool,
}

impl<T: PartialEq> NamespaceFirewall<T> {
    pub(super) fn open(netns: &Netns) -> Result<Self, KernelError> {
        Ok(NamespaceFirewall {
            firewall: Firewall::open(netns)?,
            installed: None,
            former: None,
            has_changed: true,
            was_repaired: false,
        })
    }

    /// Installs the rules for `wanted`. Returns the number of writes.
    pub(super) fn apply(
        &mut self,
        wanted: T,
        extent: Extent,
        rules: impl Fn(&T) -> rules::Rules,
    ) -> Result<u64, KernelError> {
        if self.installed.as_ref() == Some(&wanted) {
            return Ok(0);
        }
        // A possibly stale view must not replace existing rules.
        if extent == Extent::Additions && self.firewall.has_rules()? {
            return Ok(0);
        }

        let was_unknown = self.installed.is_none();
        let wrote = match self.installed.take() {
            Some(_) => self.firewall.update(&rules(&wanted))?,
            None => self.firewall.apply(&rules(&wanted))?,
        };
        self.installed = Some(wanted);
        self.former = None;
        self.has_changed |= wrote;
        self.was_repaired |= wrote && was_unknown;
        Ok(u64::from(wrote))
    }

    /// Makes the next write compare the rules with the kernel's.
    pub(super) fn invalidate(&mut self) {
        self.former = self.installed.take().or(self.former.take());
    }

    /// The input of the last write. Unlike `installed`, it outlasts a resync.
    pub(super) fn last_written(&self) -> Option<&T> {
        self.installed.as_ref().or(self.former.as_ref())
    }

    /// Forgets the installed rules and returns true if another program has changed them, or if the check fails.
    pub(super) fn invalidate_if_changed(&mut self) -> bool {
        let changed = self.firewall.changed().unwrap_or(true);
        if changed {
            self.invalidate();
        }
        changed
    }
}
