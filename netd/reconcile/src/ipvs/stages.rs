//! The stages of a pass on the IPVS data path, in their order.
//!
//! After a clean pass, the stages for objects and services first try to write only what has changed since. If that is
//! not possible, they plan everything. A resync forces that for the objects.

use kernel::{bpf::ipvs_flows::FlowProgram, ipvs};
use model::intent::Service;

use super::{AppliedOverlay, AppliedServices, Ipvs};
use crate::{
    client_checks, collisions,
    desired::MeshFollower,
    outcome::PassOutcome,
    pass_inputs::PassInputs,
    stage::{Stage, StageResult},
};

pub(super) const STAGES: &[Stage<Ipvs>] = &[
    Stage::new("copies of maps", Ipvs::reread_if_due),
    // Without the program, a node without endpoints still forwards all flows that do not collide.
    Stage::new("flow program", Ipvs::open_flow_program_for_ports),
    Stage::new("objects", Ipvs::write_overlay).essential(),
    Stage::new("client checks", Ipvs::write_client_checks).needs_current_view(),
    Stage::new("services", Ipvs::write_services).essential(),
    Stage::new("warnings", Ipvs::report_warnings),
];

impl Ipvs {
    fn reread_if_due(&mut self, _: &mut PassInputs<'_>, _: &mut PassOutcome) -> StageResult {
        if !self.reread.take_due() {
            return Ok(());
        }

        if self.abilities.missing_schedulers().next().is_some()
            && let Ok(abilities) = ipvs::probe()
        {
            // A missing module may have been loaded since.
            self.abilities = abilities;
        }
        if let Some(flows) = &mut self.flows {
            flows.mark_stale();
        }
        Ok(())
    }

    /// Adopts an earlier run's flow program, or loads it for a published port.
    fn open_flow_program_for_ports(&mut self, pass: &mut PassInputs<'_>, _: &mut PassOutcome) -> StageResult {
        if self.flows.is_none() && (self.pin_dir.exists() || pass.intent.services.values().any(has_published_port)) {
            // The new maps need all entries, not only the changed ones.
            self.overlay.clear();
            self.services.clear();
            self.flows = Some(FlowProgram::open(&self.pin_dir)?);
        }
        Ok(())
    }

    fn write_overlay(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let may_follow = self.overlay.applied().is_some();
        // After a resync of the objects, the services can still follow from the last overlay.
        let mut last = self.overlay.take_last_applied();

        let (overlay, sandboxes_present) = if may_follow
            && let Some(last) = &mut last
            && let Some(overlay) = self.follow_overlay(last, &pass.view(), pass, outcome)
        {
            (overlay, last.sandboxes_present.clone())
        } else {
            self.apply_objects(pass, outcome)?
        };
        outcome.mtu = overlay.desired.node.as_ref().map_or(0, |node| node.mtu);
        pass.host.ifindex.clone_from(&outcome.attached);

        self.former_overlay = last
            .filter(|last| last.sandboxes_present == sandboxes_present)
            .map(|last| last.overlay.desired);
        let applied = AppliedOverlay {
            view: pass.view(),
            overlay,
            sandboxes_present,
        };
        self.overlay.store(applied, pass.extent);
        Ok(())
    }

    fn write_client_checks(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        if let Some(flows) = &mut self.flows {
            outcome.writes += client_checks::apply(&mut flows.client_checks, pass)?;
        }
        Ok(())
    }

    fn write_services(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let applied = self.overlay.last_stored().expect("the stage for objects is essential");
        let now = applied.view.clone();
        let desired = applied.overlay.desired.clone();
        let sandboxes = applied.sandboxes_present.clone();

        let followed = match self.former_overlay.take().zip(self.services.take()) {
            Some((former, services)) if self.can_follow_services(&sandboxes) => {
                self.follow_services(services, &now, &former, &desired, outcome)
            }
            _ => None,
        };
        let services = match followed {
            Some(services) => services,
            None => {
                let mesh = MeshFollower::new(now);
                let outline = self.apply_balancing(pass, mesh.whole(), &desired, &sandboxes, outcome)?;
                AppliedServices { mesh, outline }
            }
        };
        self.services.store(services, pass.extent);
        Ok(())
    }

    fn report_warnings(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> StageResult {
        let warnings = &mut outcome.lasting_problems;
        warnings.extend(self.conntrack.warning()?);
        warnings.extend(
            self.networks
                .values()
                .find_map(|network| network.single_flows.warning()),
        );
        warnings.extend(self.host.firewall.omissions());
        warnings.extend(collisions::reserved_device_names(&pass.host.ingress_devices));
        Ok(())
    }
}

fn has_published_port(service: &Service) -> bool {
    !service.ports.is_empty() || !service.spec.port_ranges.is_empty()
}
