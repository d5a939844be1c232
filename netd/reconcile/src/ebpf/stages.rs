//! The stages of a pass on the eBPF data path, in their order.

use kernel::{
    Extent,
    bpf::{BpfError, DataPath},
};
use model::Intent;

use super::{
    AppliedOverlay, Ebpf,
    balancing::BalancingMaps,
    objects::{OverlayMaps, apply_objects, follow_objects},
};
use crate::{
    client_checks,
    outcome::PassOutcome,
    pass_inputs::PassInputs,
    stage::{Stage, StageResult},
};

pub(super) const STAGES: &[Stage<Ebpf>] = &[
    Stage::new("copies of maps", Ebpf::reread_maps_if_due).essential(),
    Stage::new("former filtered ports", Ebpf::remove_unneeded_filter)
        .needs_current_view()
        .essential(),
    Stage::new("timeouts", Ebpf::write_timeouts).essential(),
    // `crate::egress` explains why the objects stand between these two.
    Stage::new("egress repair", Ebpf::repair_egress_rules).essential(),
    Stage::new("objects", Ebpf::write_overlay).essential(),
    Stage::new("egress rules", Ebpf::write_egress_rules)
        .needs_current_view()
        .essential(),
    Stage::new("detour", Ebpf::write_detour).essential(),
    Stage::new("client checks", Ebpf::write_client_checks).needs_current_view(),
    Stage::new("services", Ebpf::write_services).essential(),
    Stage::new("translated ports", Ebpf::write_translated_ports),
    Stage::new("stale counters", Ebpf::sweep_stale_counters),
    Stage::new("growth", Ebpf::grow_maps),
];

impl Ebpf {
    /// Reads the maps again. What earlier passes have written stays trusted only if the maps still hold it.
    fn reread_maps_if_due(&mut self, _: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        if !self.reread.take_due() {
            return Ok(());
        }
        self.growth.clear_failure();

        // The warning says that lookup rows were shortened to fit their map. Only a full plan finds out that there is
        // room again, so such a state is not kept.
        let balancing = self.balancing.take().filter(|balancing| balancing.warning().is_none());
        let were_copies_wrong = reread_maps(&mut self.datapath)?;
        if were_copies_wrong {
            self.overlay.clear();
        } else if let Some(balancing) = balancing {
            self.balancing.store(balancing, Extent::All);
        }
        outcome.writes += self.datapath.lut().repair()? as u64;
        Ok(())
    }

    fn remove_unneeded_filter(&mut self, _: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        Ok(self
            .port_rules
            .filtered
            .remove_if_unneeded(&mut self.datapath, outcome)?)
    }

    fn write_timeouts(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        // `netctl network inspect` shows the result of this update, also while the pass only adds.
        let timeouts = self.timeouts.update(pass.intent);
        if pass.extent == Extent::All {
            outcome.writes += self.datapath.balancing.timeouts.sync(&timeouts)?.writes();
        }
        Ok(())
    }

    fn repair_egress_rules(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        outcome.writes += self.egress_table.repair(&pass.host)?;
        Ok(())
    }

    /// Applies links, addresses, routes, neighbours, sysctls and the filter; then local endpoints and remote routes.
    /// After a clean pass, and unless a resync is due, it reads only the objects that must change.
    fn write_overlay(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let mut maps = OverlayMaps {
            datapath: &mut self.datapath,
            growth: &mut self.growth,
            withheld: &mut self.withheld,
        };
        let last = self.overlay.take();
        let (overlay, lasting_problems) =
            match last.and_then(|last| follow_objects(&mut maps, &self.netns_dir, last, pass, outcome)) {
                Some(followed) => followed,
                None => apply_objects(&mut maps, &self.netns_dir, pass, outcome)?,
            };

        outcome.mtu = overlay.desired.node.as_ref().map_or(0, |node| node.mtu);
        outcome.lasting_problems.extend_from_slice(&lasting_problems);
        pass.host.ifindex.clone_from(&outcome.attached);
        let applied = AppliedOverlay {
            view: pass.view(),
            overlay,
            lasting_problems,
        };
        self.overlay.store(applied, pass.extent);
        Ok(())
    }

    fn write_egress_rules(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        outcome.writes += self.egress_table.apply(&pass.host)?;
        Ok(())
    }

    fn write_detour(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let applied = self.overlay.last_stored().expect("the stage for objects is essential");
        let desired = &applied.overlay.desired;
        Ok(self.detour.apply(&mut self.datapath, desired, pass.extent, outcome)?)
    }

    fn write_client_checks(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        outcome.writes += client_checks::apply(&mut self.datapath.client_checks, pass)?;
        Ok(())
    }

    /// Writes the changed services if it can, and otherwise plans them all.
    fn write_services(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let Ebpf {
            datapath,
            growth,
            port_rules,
            stale_flows,
            ..
        } = self;
        let now = pass.view();
        let last = self.balancing.take();
        self.has_stale_counters |= may_have_removed_services(last.as_ref(), &now.intent);

        let mut written = match last {
            Some(last) => last.follow(datapath, port_rules, &now, stale_flows, outcome)?,
            None => None,
        };
        if written.is_none() {
            written = BalancingMaps::write(datapath, growth, port_rules, now, stale_flows, pass.extent, outcome)?;
        }

        if let Some(written) = written {
            outcome.lasting_problems.extend(written.warning());
            self.balancing.store(written, pass.extent);
        }
        outcome.lasting_problems.extend(stale_flows.warning());
        Ok(())
    }

    fn write_translated_ports(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        self.port_rules.nat64.apply(pass, outcome);
        Ok(())
    }

    /// Deletes the counters and turns of removed services. Their key is the service's index, which a new one may reuse.
    fn sweep_stale_counters(&mut self, _: &mut PassInputs<'_>, _: &mut PassOutcome) -> StageResult {
        if self.has_stale_counters {
            self.datapath.sweep_flow_counters()?;
            self.datapath.sweep_scheduler_state()?;
            self.has_stale_counters = false;
        }
        Ok(())
    }

    fn grow_maps(&mut self, _: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        self.growth.grow_for_traffic(&mut self.datapath, outcome);
        Ok(())
    }
}

/// Whether `intent` lacks a service that was written to the maps. Without a record of those, it may.
fn may_have_removed_services(written: Option<&BalancingMaps>, intent: &Intent) -> bool {
    let Some(written) = written else { return true };
    let mut changes = written.view().intent.services.diff(&intent.services);
    changes.any(|(_, _, new)| new.is_none())
}

/// Refreshes the cached copies of the maps from the kernel, then sweeps the flow counters and recounts the
/// backends' loads. Returns whether any copy was out of date.
fn reread_maps(datapath: &mut DataPath) -> Result<bool, BpfError> {
    let differed = [
        datapath.pools.refresh()?,
        datapath.members.refresh()?,
        datapath.vtep_addrs.refresh()?,
        datapath.vtep_handles.refresh()?,
        datapath.l3_devices.refresh()?,
        datapath.network_mtus.refresh()?,
        datapath.wireguard_port.refresh()?,
        datapath.detour_ready.refresh()?,
        datapath.filtered_ports.refresh()?,
        datapath.client_checks.refresh()?,
        datapath.ep_config.refresh()?,
        datapath.ep_extra.refresh()?,
        datapath.gateways.refresh()?,
        datapath.ep_by_addr.refresh()?,
        datapath.ep_by_mac.refresh()?,
        datapath.routes.refresh()?,
        datapath.services.refresh()?,
        datapath.backends.refresh()?,
        datapath.targets.refresh()?,
        datapath.balancing.options.refresh()?,
        datapath.balancing.timeouts.refresh()?,
    ];

    datapath.sweep_flow_counters()?;
    datapath.recount_loads()?;
    Ok(differed.contains(&true))
}
