//! The overlay that the kernel holds after a pass without problems. It follows the endpoints that come and go.

use std::{collections::BTreeSet, sync::Arc};

use cluster::view::each_difference;
use kernel::{
    fabric::{self, OverlayKind},
    netns::Netns,
};
use model::EndpointId;
use overlay::{ChangedEndpoints, DesiredOverlay, EndpointPart, ObservedObjects, names};

use crate::{
    desired::{self, ViewInputs},
    outcome::PassOutcome,
    pass_inputs::PassInputs,
};

/// A part compares each changed endpoint with all others. For more than so many, a whole round is cheaper.
const MANY_ENDPOINTS: usize = 64;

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

    /// `whole` is the overlay of `now`. It is needed if addresses have changed their holders.
    pub(crate) fn changed_endpoints(
        &self,
        last: &ViewInputs,
        now: &ViewInputs,
        whole: Option<&DesiredOverlay>,
    ) -> ChangedEndpoints {
        let mut changed = ChangedEndpoints::new();
        if let Some(whole) = whole {
            each_difference(&self.desired.endpoints, &whole.endpoints, |id, _, is| {
                _ = changed.insert(id.clone(), is.cloned())
            });
        }
        for (id, was, endpoint) in last.endpoints.diff(&now.endpoints) {
            let wanted = endpoint.and_then(|e| desired::desired_endpoint(&now.intent, &now.host, e));
            // A successor with the same id and address has another namespace.
            let is_successor = was.zip(endpoint).is_some_and(|(was, is)| {
                (was.attached && !is.attached) || was.chosen_at != is.chosen_at || was.process != is.process
            });
            if is_successor || wanted.as_ref() != self.desired.endpoints.get(id) {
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

    /// Writes the objects of these endpoints, and updates `outcome.attached`. Returns the map entries of their part before
    /// and after, or `None` if a whole round is needed.
    pub(crate) fn follow<T>(
        &mut self,
        changed: &ChangedEndpoints,
        kind: OverlayKind<'_>,
        pass: &mut PassInputs<'_>,
        outcome: &mut PassOutcome,
        entries: impl Fn(&HeldOverlay, &DesiredOverlay) -> T,
    ) -> Option<[T; 2]> {
        if changed.len() > MANY_ENDPOINTS {
            return None;
        }
        let part = EndpointPart::new(&self.desired, changed, |part| kind.want(part))?;
        let before = entries(self, &part.before);
        let round = fabric::reconcile_endpoints(&part, pass.namespaces)?;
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
