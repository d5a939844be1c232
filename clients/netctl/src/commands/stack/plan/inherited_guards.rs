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
        released::simulate_deployment(intent, removed, &order_of_writes(plan))
    }
}

/// Predicts the order of the writes. The services wait concurrently, so those with less to wait for come first.
fn order_of_writes<'a>(plan: &'a Plan<'_>) -> Vec<(&'a Name, &'a ServiceSpec)> {
    let mut order = Vec::new();
    let mut pending = Vec::from_iter(&plan.services);
    loop {
        let (blocked, mut ready): (Vec<&PlannedService<'_>>, Vec<_>) = pending
            .iter()
            .copied()
            .partition(|planned| pending.iter().any(|other| planned.comes_after(other)));
        if ready.is_empty() {
            return order;
        }

        ready.sort_by_key(|planned| planned.hooks.len());
        order.extend(ready.into_iter().map(|planned| (&planned.name, &planned.spec)));
        pending = blocked;
    }
}
