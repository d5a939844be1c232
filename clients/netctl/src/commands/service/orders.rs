//! The orders in which a service's tasks are replaced, where the cluster's setting `site-update-order` has a say.

use model::{
    api::ServiceView,
    spec::{Order, Policies},
};
use serde::Serialize;

/// The policies that apply to a service, as `service inspect` shows them.
#[derive(Serialize)]
pub(super) struct PoliciesInEffect {
    #[serde(flatten)]
    policies: Policies,
    update_order: Order,
    rollback_order: Order,
}

impl PoliciesInEffect {
    pub(super) fn of(view: &ServiceView) -> Self {
        let mut spec = view.service.spec.clone();
        if let Some(orders) = &view.site_orders {
            spec.update.order = orders.update;
            spec.rollback.order = orders.rollback;
        }

        PoliciesInEffect {
            policies: spec.policies(),
            update_order: spec.update.order,
            rollback_order: spec.rollback.order,
        }
    }
}
