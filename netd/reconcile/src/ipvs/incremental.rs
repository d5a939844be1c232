//! Incremental updates of the IPVS data path, for changes of endpoints, services, members and address blocks.
//!
//! They build on what the last clean pass wrote, and read little or nothing from the kernel. Each `follow_` method
//! gives up if the change is too broad or a write fails. The caller then does a full pass, which repeats the write
//! and reports the error. A sandbox is the namespace that holds one network's IPVS table and rules.
//!
//! For one changed backend, netd normally plans only that backend. It plans more where things depend on each other:
//!
//! - It plans all backends of a service that is sticky, prefers near nodes, has a port in host mode, or has VIPs on
//!   several networks or on none.
//! - It plans all backends of any changed service while a local container is a backend of two services, as with port
//!   mappings of its own. A change of one of those two services plans all services.
//! - It plans all services while any service has a conflict.
//! - While any service sets timeouts, it plans all services for a change of the rules, or of a local task with
//!   published ports. A change of the rules for a service that publishes SCTP does the same.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kernel::{Extent, fabric};
use mesh::{
    DesiredMesh,
    ipvs::{Destinations, IpvsTable, Lowered, lower_after, without_steady_backends},
    rules::SandboxRules,
};
use model::{Intent, Vni};
use netd_gossip::facts::Facts;
use overlay::{ChangedEndpoints, DesiredOverlay};

use super::{AppliedOverlay, AppliedServices, Ipvs, SandboxHandles, port_moves::PortDestinations};
use crate::{
    desired::{self, ViewInputs},
    error::KernelError,
    held_overlay::HeldOverlay,
    outcome::PassOutcome,
    pass_inputs::PassInputs,
};

/// Some services before and after a change, in the terms of IPVS. They may lack backends that the change leaves alone.
struct LoweredChange {
    meshes: [DesiredMesh; 2],
    before: Lowered,
    after: Lowered,
}

impl Ipvs {
    /// Updates devices and routes. Returns the overlay that the kernel holds afterwards, or `None` for a full pass.
    ///
    /// The overlay in `last` gets the changed endpoints too, which the rules do not depend on.
    pub(super) fn follow_overlay(
        &mut self,
        last: &mut AppliedOverlay,
        now: &ViewInputs,
        pass: &mut PassInputs<'_>,
        outcome: &mut PassOutcome,
    ) -> Option<HeldOverlay> {
        if !now.has_same_devices(&last.view) {
            return None;
        }
        outcome.attached.clone_from(&last.view.host.ifindex);

        let rebuilt = if now.has_same_overlay(&last.view) {
            None
        } else {
            Some(desired::desired_overlay(
                pass.intent,
                pass.facts,
                &pass.host,
                pass.endpoints,
            ))
        };
        let changed = last.overlay.changed_endpoints(&last.view, now, rebuilt.as_ref());
        last.overlay.confirm_gone(&changed, outcome)?;
        if !changed.is_empty() {
            self.follow_endpoints(&mut last.overlay, &changed, pass, outcome)?;
        }

        let has_changed = rebuilt.is_some() || !changed.is_empty();
        let mut desired = last.overlay.desired.clone();
        if let Some(rebuilt) = rebuilt {
            let plan = overlay::plan_growth(&desired, &rebuilt, |part| self.overlay_kind().want(part))?;
            if !fabric::apply_without_reading(&plan, pass.namespaces) {
                return None;
            }
            outcome.writes += plan.steps.len() as u64;
            if let Some(flows) = &mut self.flows {
                let shortcuts = overlay::ipvs::shortcuts(&rebuilt, &last.overlay.devices, &self.netns_dir);
                outcome.writes += flows.set_shortcuts(&shortcuts).ok()? as u64;
            }
            desired = Arc::new(rebuilt);
        }
        if has_changed {
            outcome.writes += self.write_gateways(&desired, &last.overlay.devices, Extent::All).ok()?;
        }

        Some(HeldOverlay {
            desired,
            devices: std::mem::take(&mut last.overlay.devices),
            gone: std::mem::take(&mut last.overlay.gone),
        })
    }

    /// Attaches and detaches the `changed` endpoints, and updates their entries in the flow program.
    fn follow_endpoints(
        &mut self,
        applied: &mut HeldOverlay,
        changed: &ChangedEndpoints,
        pass: &mut PassInputs<'_>,
        outcome: &mut PassOutcome,
    ) -> Option<()> {
        let mut endpoints = changed
            .iter()
            .filter_map(|(id, now)| now.as_ref().or(applied.desired.endpoints.get(id)));
        // The HTTPS proxy, and an endpoint that may reach link-local addresses, appear in the host's rules. Those are
        // not updated here.
        if endpoints.any(|endpoint| {
            endpoint.is_proxy || !endpoint.open_link_local.is_empty() || !endpoint.link_local_resolvers.is_empty()
        }) {
            return None;
        }

        let [before, after] = applied.follow(changed, self.overlay_kind(), pass, outcome, |applied, part| {
            overlay::ipvs::shortcuts_of_part(&applied.desired, part, &applied.devices, &self.netns_dir)
        })?;
        outcome.writes += self.flows.as_mut()?.replace_shortcuts(&before, &after).ok()?;
        Some(())
    }

    /// Updates the other nodes' addresses and blocks in the host's installed rules. Returns the number of writes.
    fn apply_members(&mut self, desired: &DesiredOverlay) -> Result<u64, KernelError> {
        // Without cached rules there is nothing to amend. `can_follow_services` excludes that case.
        let Some(mut rules) = self.host.installed.applied().cloned() else {
            return Ok(0);
        };
        rules.members = desired.remotes.values().map(|remote| remote.vtep).collect();
        rules.claimed = desired.claimed_prefixes().map(|(_, prefix)| prefix).collect();
        self.host.apply(rules, Extent::All, |host| host.rules())
    }

    /// Writes changed backends alone. Returns `false` if a pass is needed.
    pub(crate) fn follow_backends(
        &mut self,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        outcome: &mut PassOutcome,
    ) -> bool {
        let Some(services) = self.services.take() else {
            return false;
        };
        let Some(last) = self.overlay.applied() else {
            return false;
        };
        if !self.can_follow_services(&last.sandboxes_present) {
            return false;
        }

        let desired = last.overlay.desired.clone();
        let now = services.mesh.view().with(intent, facts);
        match self.follow_services(services, &now, &desired, &desired, outcome) {
            Some(followed) if outcome.count_problems() == 0 => {
                self.services.store(followed, Extent::All);
                true
            }
            _ => false,
        }
    }

    /// Whether all tables and rules are known, and none had to be adapted to the kernel.
    pub(super) fn can_follow_services(&self, sandboxes: &BTreeSet<Vni>) -> bool {
        let is_cached = |handles: &SandboxHandles| {
            handles.table.applied().is_some() && handles.filter.installed.applied().is_some()
        };
        self.host.installed.applied().is_some()
            && sandboxes
                .iter()
                .all(|vni| self.networks.get(vni).is_some_and(is_cached))
            && self.missing_schedulers.is_empty()
            && self.omitted_sctp_ports.is_empty()
    }

    /// Writes the changed services, and the rules if they or the overlay have changed. Returns `None` if all must be
    /// planned. `last` and `desired` are the overlays before and after the change.
    pub(super) fn follow_services(
        &mut self,
        AppliedServices { mut mesh, mut outline }: AppliedServices,
        now: &ViewInputs,
        last: &Arc<DesiredOverlay>,
        desired: &Arc<DesiredOverlay>,
        outcome: &mut PassOutcome,
    ) -> Option<AppliedServices> {
        let change = mesh.follow(now)?;
        self.reply_networks.note_some(&change.after.services);
        let LoweredChange {
            meshes,
            mut before,
            mut after,
        } = self.lower_change(change.before, change.after)?;
        let [_, mesh_after] = &meshes;

        let changes_rules = !before.differs_in_backends_alone(&after);
        // Only a full pass warns of missing schedulers, and checks that the packet filter can match SCTP.
        if !self.missing_schedulers.is_empty() || (changes_rules && mesh_after.has_sctp()) {
            return None;
        }
        if changes_rules {
            outline = outline.replace(&before, &after)?;
        } else if !before.has_same_targets(&after) {
            outline = outline.replace_targets(&before, &after)?;
        }
        match &mut self.flows {
            Some(flows) => {
                let [old, new] = meshes.each_ref().map(Destinations::of);
                outcome.writes += flows.destinations().ok()?.replace(&old, &new).ok()??;

                // As in a full pass, a task's ports open before IPVS leads flows to them.
                if before.targets != after.targets {
                    outcome.writes += flows.replace_targets(&before.targets, &after.targets).ok()?;
                }
                if before.target_ranges != after.target_ranges {
                    outcome.writes += flows.set_ranges(&outline.target_ranges).ok()? as u64;
                }
            }
            // The first published port loads the flow program.
            None if !after.published.is_empty() || !after.ranges.is_empty() => return None,
            None => {}
        }

        // Other nodes appear in the rules only by their addresses and blocks, which are cheaper to update alone.
        let overlay_changed = last != desired;
        let needs_all_rules = changes_rules || (overlay_changed && !last.differs_in_remotes_alone(desired));
        if needs_all_rules {
            let host_rules = desired::host_rules(desired, &outline, &now.host);
            let destinations = PortDestinations::of(&host_rules);
            let losing = self.port_destinations.networks_that_lose_clients(&destinations, &after);
            let (after_host, mut before_host) = desired::sandbox_rules(desired, &outline)
                .into_iter()
                .partition(|(vni, _)| losing.contains(vni));

            let final_rules = self.retain_closing_ports(&mut before_host, &now.host.addresses);
            self.apply_changed_sandboxes(before_host, &mut before, &mut after, outcome)
                .ok()?;
            self.mark_opening_ports(&after_host, &now.host.addresses, Extent::All, outcome);
            outcome.writes += self.host.apply(host_rules, Extent::All, |host| host.rules()).ok()?;
            self.port_destinations = destinations;
            self.apply_changed_sandboxes(after_host, &mut before, &mut after, outcome)
                .ok()?;
            self.write_sandbox_rules(final_rules, Extent::All, outcome);
        } else {
            // `before` and `after` differ in backends alone, so they have the same networks.
            for vni in Vec::from_iter(after.networks.keys().copied()) {
                self.apply_changed_table(vni, &mut before, &mut after, outcome);
            }
            if overlay_changed {
                outcome.writes += self.apply_members(desired).ok()?;
            }
        }
        Some(AppliedServices { mesh, outline })
    }

    /// Lowers a change, if possible without the backends that it leaves alone. Returns `None` if a map is unreadable.
    fn lower_change(&mut self, before: DesiredMesh, after: DesiredMesh) -> Option<LoweredChange> {
        // The flow program's entry for a backend depends on whether its service shares any backend with another one.
        // A narrowed change might lack just that backend.
        let has_shared_destinations = match &mut self.flows {
            Some(flows) => flows.destinations().ok()?.has_shared(),
            None => false,
        };
        if !has_shared_destinations && let Some(meshes) = without_steady_backends(&before, &after) {
            let narrowed = self.lower_meshes(meshes);
            if narrowed.before.differs_in_backends_alone(&narrowed.after) {
                return Some(narrowed);
            }
        }
        Some(self.lower_meshes([before, after]))
    }

    fn lower_meshes(&mut self, meshes: [DesiredMesh; 2]) -> LoweredChange {
        let installed = self.installed_tables();
        let [mut before, mut after] = meshes.each_ref().map(|mesh| lower_after(mesh, &installed));
        for sandbox in before.networks.values_mut().chain(after.networks.values_mut()) {
            self.adapt_to_kernel(&mut sandbox.table);
        }
        LoweredChange { meshes, before, after }
    }

    /// Updates the table and then the packet filter of each sandbox that `rules` names.
    fn apply_changed_sandboxes(
        &mut self,
        rules: BTreeMap<Vni, SandboxRules>,
        before: &mut Lowered,
        after: &mut Lowered,
        outcome: &mut PassOutcome,
    ) -> Result<(), KernelError> {
        for (vni, rules) in rules {
            if before.networks.contains_key(&vni) || after.networks.contains_key(&vni) {
                self.apply_changed_table(vni, before, after, outcome);
            }
            if let Some(network) = self.networks.get_mut(&vni) {
                outcome.writes += network.filter.apply(rules, Extent::All, |sandbox| sandbox.rules())?;
            }
        }
        Ok(())
    }

    /// Replaces one sandbox's virtual servers and destinations of `before` with those of `after`. Consumes that
    /// sandbox's entries in both. A failure drops the sandbox's cached table.
    fn apply_changed_table(&mut self, vni: Vni, before: &mut Lowered, after: &mut Lowered, outcome: &mut PassOutcome) {
        let Some(network) = self.networks.get_mut(&vni) else {
            return;
        };
        let Some(mut cached) = network.table.take() else {
            return;
        };

        // The installed destinations differ from the lowered ones where `plan_table` has changed them.
        let replaced = before.networks.remove(&vni).unwrap_or_default().table_after(&cached);
        let old = cached.select(&replaced);

        let sandbox = after.networks.remove(&vni).unwrap_or_default();
        let new = IpvsTable {
            // Timeouts depend on all services of the sandbox, so a partial update keeps them.
            timeouts: cached.timeouts,
            ..network.plan_table(sandbox, &cached)
        };
        if network.apply_table(vni, &old, &new, Extent::All, outcome) {
            cached.replace(&old, new);
            network.table.store(cached, Extent::All);
        }
    }
}
