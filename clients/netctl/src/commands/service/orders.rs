//! The orders in which a service's tasks are replaced, where the cluster's setting `site-update-order` has a say.

use model::{
    Release, ServiceSpec,
    api::ServiceView,
    spec::{Order, Policies},
};
use serde::Serialize;

use crate::{CommandResult, commands::volume::has_format, context::Context};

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

/// Leaves out the record of a named `stop-first` if the cluster would refuse it.
///
/// Such a cluster has not finished its upgrade to 0.5. It lacks the setting too, so the service stops first anyway.
pub(super) async fn fit_to_format(cx: &Context, spec: &mut ServiceSpec) -> CommandResult {
    if (spec.update_stops_first || spec.rollback_stops_first) && !has_format(&cx.client, Release(0, 5)).await? {
        spec.update_stops_first = false;
        spec.rollback_stops_first = false;
    }
    Ok(())
}
