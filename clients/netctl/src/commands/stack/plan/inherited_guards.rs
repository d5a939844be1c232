//! Checks the guards that the leader passes from a stack's former services to their successors.
//!
//! The file does not show those guards, and the leader applies them only when it stores a successor, after `--prune`.

use std::collections::BTreeMap;

use model::{Name, ServiceSpec};
use netd_guards::released::{self, INHERITED_GUARDS};

use super::{Plan, PlannedService, Planner, gateways};
use crate::{
    CommandResult,
    commands::stack::{public_names, report::with_object_name},
};

impl Planner<'_> {
    /// Gives the plan's new services the guards that they inherit, and checks them again.
    ///
    /// `guarded` has the services as the leader's preflight returns them.
    pub(crate) async fn adopt_inherited_guards(
        &self,
        plan: &mut Plan<'_>,
        mut guarded: BTreeMap<Name, ServiceSpec>,
    ) -> CommandResult {
        let mut inheritances = Vec::new();
        for planned in plan.services.iter_mut().filter(|planned| planned.stored.is_none()) {
            if let Some(mut spec) = guarded.remove(&planned.name)
                && let Some(guards) = spec.annotations.get(INHERITED_GUARDS)
            {
                inheritances.push(format!("{} inherits {guards}", planned.name));
                public_names::add_routes_from_labels(&mut spec, None)?;
                self.resolve_gateway(&mut spec, None);
                planned.spec = spec;
            }
        }
        if inheritances.is_empty() {
            return Ok(());
        }

        self.check_new_services(plan).await.map_err(|mut refusal| {
            let inheritances = inheritances.join("; ");
            refusal.message = format!("{}; {inheritances}, unless a label replaces that", refusal.message);
            refusal
        })
    }

    async fn check_new_services(&self, plan: &mut Plan<'_>) -> CommandResult {
        for planned in plan.services.iter().filter(|planned| planned.stored.is_none()) {
            self.preview(&planned.name, planned.spec.clone())
                .await
                .map_err(with_object_name("service", &planned.name))?;
        }

        let deployed = self.cluster.services.iter();
        let kept = deployed.filter(|info| plan.pruned.iter().all(|pruned| pruned.name != info.name));
        gateways::check(plan, &Vec::from_iter(kept.map(|info| (&info.name, &info.service.spec))))?;

        // An inherited gateway must be written before its user.
        super::sort_for_deployment(&mut plan.services)
    }

    /// Fails if the leader would refuse a service for a guard that this very deployment releases.
    ///
    /// `removed` has the services that are pruned before the first write.
    pub(crate) fn check_released_guards(&self, plan: &Plan<'_>, removed: &[&Name]) -> CommandResult {
        if removed.is_empty() {
            return Ok(());
        }

        let deployed = self.cluster.services.iter();
        let intent = netd_guards::intent_of(deployed.map(|info| (&info.name, &info.service.spec)));
        // Nobody knows how long a hook or a dependency takes, and a deployment that can succeed must not be refused.
        let simulate = |timing| released::simulate_deployment(intent.clone(), removed, &order_of_writes(plan, timing));
        simulate(Timing::EarlierEndsFirst).or_else(|refusal| simulate(Timing::LaterEndsFirst).map_err(|_| refusal))
    }
}

/// Which of the plan's services is written first if several wait concurrently.
#[derive(Clone, Copy)]
enum Timing {
    EarlierEndsFirst,
    LaterEndsFirst,
}

/// Returns a possible order of the writes. The services that wait for nothing come first, in the plan's order.
fn order_of_writes<'a>(plan: &'a Plan<'_>, timing: Timing) -> Vec<(&'a Name, &'a ServiceSpec)> {
    let (mut order, mut pending): (Vec<&PlannedService<'_>>, Vec<_>) = plan
        .services
        .iter()
        .partition(|planned| planned.hooks.is_empty() && !plan.services.iter().any(|other| planned.comes_after(other)));
    if matches!(timing, Timing::LaterEndsFirst) {
        pending.reverse();
    }

    while let Some(ready) = pending
        .iter()
        .position(|planned| !pending.iter().any(|other| planned.comes_after(other)))
    {
        order.push(pending.remove(ready));
    }
    order
        .into_iter()
        .map(|planned| (&planned.name, &planned.spec))
        .collect()
}
