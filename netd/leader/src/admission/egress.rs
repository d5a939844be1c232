//! Admits a service's option `--egress`. The state machine makes the checks that need only the log.

use cluster::state::missing_gateway;
use model::{
    ApiError, Name, ServiceSpec,
    egress::{gateway_of, resolve_gateway_in_stack},
    spec::Egress,
};

use super::{egress_label, leader_state::LeaderState};

/// Completes and checks the way out of a new or changed service. An address that is new to it costs a query to each
/// node.
pub async fn admit(state: LeaderState<'_>, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let intent = state.intent();
    egress_label::check(&intent, name, spec)?;

    let stored = intent.services.get(name);
    let before = stored.and_then(|service| service.spec.egress.as_ref());
    if spec.egress.as_ref() == before {
        return Ok(());
    }
    resolve_gateway_in_stack(spec, |other| intent.services.contains_key(other));

    // The state machine lets a stack's service name a gateway that is yet to come. Only a stack file needs that.
    if let Some(gateway) = gateway_of(spec)
        && !intent.services.contains_key(gateway)
        && !egress_label::agrees_with_label(&intent, spec)
    {
        return Err(missing_gateway(&intent, name, gateway).into());
    }

    check_new_addresses(state, before, spec).await
}

/// Checks that the way out of a service's `previous` specification still exists.
pub async fn admit_rollback(
    state: LeaderState<'_>,
    name: &Name,
    current: &ServiceSpec,
    previous: &ServiceSpec,
) -> Result<(), ApiError> {
    let intent = state.intent();
    if let Some(gateway) = gateway_of(previous)
        && !intent.services.contains_key(gateway)
    {
        return Err(missing_gateway(&intent, name, gateway).into());
    }
    check_new_addresses(state, current.egress.as_ref(), previous).await
}

async fn check_new_addresses(
    state: LeaderState<'_>,
    before: Option<&Egress>,
    spec: &ServiceSpec,
) -> Result<(), ApiError> {
    let is_new = |address: &_| !before.is_some_and(|before| before.addresses().any(|known| known == *address));
    for address in spec.egress.iter().flat_map(Egress::addresses).filter(is_new) {
        state.check_egress_address(address).await?;
    }
    Ok(())
}
