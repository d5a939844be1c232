//! The checks of access that every new specification of a service passes on the leader, whichever client sent it.
//!
//! [`writes`] runs them for a real request, together with the checks on the nodes. [`dry_run`] runs them on a copy of the
//! state.

pub(crate) mod dry_run;
pub mod egress;
mod egress_label;
mod gateway_mark;
pub mod https;
mod leader_state;
mod released_guards;
pub mod writes;

use cluster::state::check_sizes;
use model::{ApiError, Name, ServiceSpec};
use netd_deployments::guards::{
    admission::{self, SideEffects},
    known_labels, labels, port_addresses, released,
};
use netd_https::check::TakenRoutes;

pub use self::leader_state::LeaderState;
use crate::task_check::CheckQuery;

/// Applies the labels of `spec`, and checks who may reach the service and what it may reach. Returns warnings.
///
/// The labels that act are those which differ from `base`.
pub async fn admit(
    state: LeaderState<'_>,
    name: &Name,
    spec: &mut ServiceSpec,
    base: &ServiceSpec,
    query: CheckQuery,
) -> Result<Vec<String>, ApiError> {
    let (mut warnings, inheritance) = apply_guards(state, name, spec, base, query)?;
    if let Err(refusal) = admit_options(state, name, spec).await {
        return Err(released::mention_inheritance(refusal, inheritance.as_deref()));
    }
    warnings.extend(inheritance);

    https::admit(state, name, spec, query.taken_routes()).await?;

    let intent = state.intent();
    // The rollback of a stack insists, and may bring back a label that was stored unchecked.
    if !query.lifts_guards() {
        known_labels::check_service(spec, intent.services.get(name))?;
    }
    let side_effects = if query.lifts_guards() {
        SideEffects::Accept
    } else if query.may_be_of_deployment() {
        SideEffects::LeaveToStackFile
    } else {
        SideEffects::Refuse
    };
    warnings.extend(admission::admit_service(&intent, name, spec, side_effects)?);
    warnings.extend(https::warnings(state, name, spec));
    Ok(warnings)
}

/// Gives `spec` the guards of its labels and of its predecessors. Returns the labels' warnings, and what it inherits.
///
/// This part of [`admit`] needs all ports and routes of the service, but none of its networks and secrets.
pub fn apply_guards(
    state: LeaderState<'_>,
    name: &Name,
    spec: &mut ServiceSpec,
    base: &ServiceSpec,
    query: CheckQuery,
) -> Result<(Vec<String>, Option<String>), ApiError> {
    check_sizes(&state.intent(), name, spec)?;
    let warnings = labels::apply_narrowing_labels(spec, base)?;
    released::drop_outdated_note(spec, base);

    let mut inheritance = None;
    if query.may_be_of_deployment() && !query.lifts_guards() {
        inheritance = released_guards::protect_successor(state, name, spec, query)?;
    }
    port_addresses::check_for_mistyped_port(spec, base)?;
    if query.check_databases == Some(true) {
        port_addresses::refuse_open_databases(spec, base)?;
    }
    Ok((warnings, inheritance))
}

/// Like [`admit`], for the preview of one service. Its client may have left out the ports and routes that the service
/// has yet to take from another, and its secrets need not exist.
pub async fn preview(state: LeaderState<'_>, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    check_sizes(&state.intent(), name, spec)?;
    let stored = state.intent().services.get(name).map(|stored| stored.spec.clone());
    labels::apply_narrowing_labels(spec, &stored.unwrap_or_default())?;
    admit_options(state, name, spec).await?;
    https::preview(state, name, spec, TakenRoutes::Refuse).await?;
    known_labels::check_service(spec, state.intent().services.get(name))
}

async fn admit_options(state: LeaderState<'_>, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    gateway_mark::check(&state.intent(), name, spec)?;
    egress::admit(state, name, spec).await?;
    policy::admission::admit_service(&state.intent(), name, spec)?;
    Ok(())
}

/// Returns the `base` of [`admit`] for a request that creates `spec`, while the service may be `stored` already.
///
/// A repeated request must come out equal to the stored service. So its labels act again, unless it has the stored
/// guards without them, since stored labels may never have acted.
pub fn base_of_creation(spec: &ServiceSpec, stored: Option<&ServiceSpec>) -> ServiceSpec {
    let has_same_guards = |stored: &&ServiceSpec| {
        stored.allow_from == spec.allow_from
            && stored.publish == spec.publish
            && stored.port_ranges == spec.port_ranges
            && stored.egress == spec.egress
    };
    stored.filter(has_same_guards).cloned().unwrap_or_default()
}

/// Returns the warnings for an explicit rollback that has entered the log at `revision`.
///
/// They come from the log's result, so a repeated request gets them too. After a further change, it returns `None`.
pub fn warn_of_rollback(intent: &model::Intent, name: &Name, revision: u64) -> Option<Vec<String>> {
    let service = intent
        .services
        .get(name)
        .filter(|service| service.changed == revision)?;
    let before = netd_deployments::guards::with_service(intent, name, service.previous.as_ref()?);
    Some(admission::admit_rollback(&before, name, &service.spec))
}
