//! The short ways of a pass, for changes of backends, members and blocks.

use std::{collections::BTreeSet, sync::Arc};

use cluster::rows::Facts;
use kernel::fabric::{self, Extent};
use mesh::ipvs::lower;
use model::{Intent, Vni};
use overlay::DesiredOverlay;

use super::{CleanPass, Ipvs, SandboxHandles};
use crate::{
    desired::{self, MeshFollower, ViewInputs},
    error::KernelError,
    outcome::PassOutcome,
    pass_inputs::PassInputs,
};

impl Ipvs {
    /// Returns the overlay that the kernel holds afterwards, or `None` if its objects must be read.
    pub(super) fn follow_overlay(
        &self,
        last: &CleanPass,
        now: &ViewInputs,
        pass: &mut PassInputs<'_>,
        outcome: &mut PassOutcome,
    ) -> Option<Arc<DesiredOverlay>> {
        if now.has_same_overlay(&last.view) {
            return Some(last.desired.clone());
        }
        if !now.has_same_devices(&last.view) {
            return None;
        }
        let desired = desired::desired_overlay(pass.intent, pass.facts, &pass.host, pass.endpoints);
        let plan = overlay::plan_growth(&last.desired, &desired, |part| self.overlay_kind().want(part))?;
        fabric::apply_unread(&plan, pass.namespaces).then(|| {
            outcome.writes += plan.steps.len() as u64;
            Arc::new(desired)
        })
    }

    /// Updates the senders that the host's installed rules admit. Returns the number of writes.
    pub(super) fn apply_members(&mut self, desired: &DesiredOverlay) -> Result<u64, KernelError> {
        let Some(mut rules) = self.host.installed.clone() else {
            return Ok(0);
        };
        rules.members = desired.remotes.values().map(|remote| remote.vtep).collect();
        self.host.apply(rules, Extent::All, |host| host.rules())
    }

    /// Writes changed backends alone. Returns `false` if a pass is needed.
    pub(crate) fn follow_backends(
        &mut self,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        outcome: &mut PassOutcome,
    ) -> bool {
        let is_cached = self
            .last_clean
            .as_ref()
            .is_some_and(|last| self.is_cached(&last.sandboxes_present));
        if let Some(mut mesh) = self.balanced.take().filter(|_| is_cached) {
            let now = mesh.view().with(intent, facts);
            let is_applied = self.apply_changed_services(&mut mesh, &now, outcome) && outcome.problems.is_empty();
            self.balanced = is_applied.then_some(mesh);
        }
        self.balanced.is_some()
    }

    /// Whether all tables and rules are known, and none had to be adapted to the kernel.
    pub(super) fn is_cached(&self, sandboxes: &BTreeSet<Vni>) -> bool {
        let is_cached = |n: &SandboxHandles| n.table.is_some() && n.filter.installed.is_some();
        self.host.installed.is_some()
            && sandboxes
                .iter()
                .all(|vni| self.networks.get(vni).is_some_and(is_cached))
            && self.missing_schedulers.is_empty()
            && self.omitted_sctp_ports.is_empty()
    }

    /// Fast path for changes of backends only, which affect no rule. Returns `false` if a full pass is needed.
    pub(super) fn apply_changed_services(
        &mut self,
        mesh: &mut MeshFollower,
        now: &ViewInputs,
        outcome: &mut PassOutcome,
    ) -> bool {
        let Some(change) = mesh.follow(now) else { return false };
        let (mut before, mut after) = (lower(&change.before), lower(&change.after));
        if !before.differs_in_backends_alone(&after) {
            return false;
        }
        for sandbox in before.networks.values_mut().chain(after.networks.values_mut()) {
            self.adapt_to_kernel(&mut sandbox.table);
        }
        if !self.missing_schedulers.is_empty() {
            return false;
        }
        for (vni, after) in after.networks {
            let before = before.networks.remove(&vni).unwrap_or_default();
            let Some(network) = self.networks.get_mut(&vni) else {
                continue;
            };
            let Some(mut cached) = network.table.take() else {
                continue;
            };
            let before = before.table_after(&cached);
            let after = after.table_after(&cached);
            if network.apply_table(vni, &before, &after, Extent::All, outcome) {
                cached.services.extend(after.services);
                network.table = Some(cached);
            }
        }
        true
    }
}
