//! Remembers the overlay that the kernel holds after a pass without problems.
//!
//! With it, both data paths can attach or detach a few endpoints without reading every namespace of the node. Where a
//! method returns `None`, the caller falls back to such a full comparison.

use std::{collections::BTreeSet, sync::Arc};

use kernel::{
    fabric::{self, OverlayKind},
    netns::Netns,
};
use model::{EndpointId, map::each_difference};
use overlay::{ChangedEndpoints, DesiredOverlay, EndpointPart, ObservedObjects, names};

use crate::{
    desired::{self, ViewInputs},
    outcome::PassOutcome,
    pass_inputs::PassInputs,
};

/// An incremental update compares each changed endpoint with all others. Above this number, a full one is cheaper.
const MAX_CHANGED_ENDPOINTS: usize = 64;

pub(crate) struct HeldOverlay {
    pub(crate) desired: Arc<DesiredOverlay>,
    /// The devices of the host and of the sandboxes.
    pub(crate) devices: ObservedObjects,
    /// The endpoints whose namespace is gone.
    pub(crate) gone: BTreeSet<EndpointId>,
}

impl HeldOverlay {
    pub(crate) fn new(desired: DesiredOverlay, observed: ObservedObjects, gone: BTreeSet<EndpointId>) -> HeldOverlay {
        HeldOverlay {
            desired: Arc::new(desired),
            devices: observed.into_devices(),
            gone,
        }
    }

    /// Finds the endpoints that must be added, replaced or removed to get from `last` to `now`.
    ///
    /// `rebuilt` is the complete overlay of `now`. Pass it if addresses may have moved between nodes, since an
    /// otherwise unchanged endpoint can then lose its address.
    pub(crate) fn changed_endpoints(
        &self,
        last: &ViewInputs,
        now: &ViewInputs,
        rebuilt: Option<&DesiredOverlay>,
    ) -> ChangedEndpoints {
        let mut changed = ChangedEndpoints::new();
        if let Some(rebuilt) = rebuilt {
            each_difference(&self.desired.endpoints, &rebuilt.endpoints, |id, _, new| {
                changed.insert(id.clone(), new.cloned());
            });
        }

        for (id, old, endpoint) in last.endpoints.diff(&now.endpoints) {
            let wanted = endpoint.and_then(|e| desired::desired_endpoint(&now.intent, &now.host, e));
            // An endpoint that was recreated with the same id and address looks equal, but has another namespace.
            let is_recreated = old.zip(endpoint).is_some_and(|(old, new)| {
                (old.attached && !new.attached) || old.chosen_at != new.chosen_at || old.process != new.process
            });
            if is_recreated || wanted.as_ref() != self.desired.endpoints.get(id) {
                changed.insert(id.clone(), wanted);
            }
        }
        changed
    }

    /// Reports the endpoints without a namespace again. Returns `None` if one has changed, or has a namespace again.
    pub(crate) fn confirm_gone(&self, changed: &ChangedEndpoints, outcome: &mut PassOutcome) -> Option<()> {
        for id in &self.gone {
            let netns = &self.desired.endpoints.get(id)?.netns;
            if changed.contains_key(id) || !Netns::open(netns).is_err_and(|e| e.is_absent()) {
                return None;
            }
            outcome.record_gone(id, netns);
        }
        Some(())
    }

    /// Writes the devices and routes of the `changed` endpoints, and updates `outcome.attached`.
    ///
    /// `entries` computes the data path's map entries for the affected part of the overlay. Returns its results before
    /// and after the change, or `None` if a full comparison is needed.
    pub(crate) fn follow<T>(
        &mut self,
        changed: &ChangedEndpoints,
        kind: OverlayKind<'_>,
        pass: &mut PassInputs<'_>,
        outcome: &mut PassOutcome,
        entries: impl Fn(&HeldOverlay, &DesiredOverlay) -> T,
    ) -> Option<[T; 2]> {
        if changed.len() > MAX_CHANGED_ENDPOINTS {
            return None;
        }

        let mut part = EndpointPart::new(&self.desired, changed, |part| kind.want(part))?;
        for endpoint in part.before.endpoints.values() {
            if !part.wanted.tasks.contains_key(&endpoint.netns) {
                pass.task_namespaces.release(&endpoint.netns, pass.endpoints);
            }
        }
        pass.task_namespaces
            .add_handovers(&mut part.wanted, pass.intent, pass.endpoints);

        let before = entries(self, &part.before);
        let round = fabric::reconcile_endpoints(&part, pass.namespaces)?;
        pass.task_namespaces
            .record_plan(&part.wanted, &round.plan, &round.report, pass.endpoints);
        outcome.writes += round.report.done as u64;
        for step in &round.plan.steps {
            tracing::debug!("overlay, for endpoints alone: {step}");
        }

        let veths = round.veths?;
        for (id, wanted) in changed {
            let name = names::veth(id);
            let (ns, _) = part.veths.iter().find(|(_, names)| names.contains(&name))?;
            let links = &mut self.devices.space_mut(ns)?.links;
            if wanted.is_some() {
                let link = veths.space(ns)?.links.get(&name)?;
                outcome.attached.insert(id.clone(), link.index);
                links.insert(name, link.clone());
            } else {
                outcome.attached.remove(id);
                links.remove(&name);
            }
        }

        Arc::make_mut(&mut self.desired).apply(changed);
        Some([before, entries(self, &part.after)])
    }
}
