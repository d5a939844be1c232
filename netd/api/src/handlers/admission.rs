//! The checks of access that every new specification of a service passes on the leader, whichever client sent it.

use model::{ApiError, Name, ServiceSpec};
use netd_guards::{
    admission::{self, SideEffects},
    labels, port_addresses, released,
};
use netd_https::{check::TakenRoutes, open_paths};
use netd_leader::task_check::CheckQuery;
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;

use super::{egress, https, released_guards};
use crate::compat::gateway_mark;

/// Applies the labels of `spec`, and checks who may reach the service and what it may reach. Returns warnings.
///
/// The labels that act are those which differ from `base`.
pub(super) async fn admit(
    member: &ClusterMember,
    name: &Name,
    spec: &mut ServiceSpec,
    base: &ServiceSpec,
    query: CheckQuery,
) -> Result<Vec<String>, ApiError> {
    let manager = member.manager()?;
    let (mut warnings, inheritance) = apply_guards(&manager, name, spec, base, query)?;
    if let Err(mut refusal) = admit_options(member, name, spec).await {
        // The cause may be a guard that the client has not sent.
        if let Some(inheritance) = inheritance {
            refusal.message = format!("{}; {inheritance}, unless a label replaces that", refusal.message);
        }
        return Err(refusal);
    }
    warnings.extend(inheritance);

    https::admit(&manager, name, spec, query.taken_routes()).await?;

    let intent = manager.store.intent().borrow().clone();
    let side_effects = if query.lifts_guards() {
        SideEffects::Accept
    } else if query.may_be_of_deployment() {
        SideEffects::LeaveToStackFile
    } else {
        SideEffects::Refuse
    };
    warnings.extend(admission::admit_service(&intent, name, spec, side_effects)?);
    warnings.extend(
        policy::bypass_warnings(&intent, name, spec)
            .iter()
            .map(ToString::to_string),
    );
    warnings.extend(https::password_warnings(&manager, name, spec));
    warnings.extend(open_paths::warnings_for_change(&intent, name, spec));
    Ok(warnings)
}

/// Gives `spec` the guards of its labels and of its predecessors. Returns the labels' warnings, and what it inherits.
///
/// This part of [`admit`] needs all ports and routes of the service, but none of its networks and secrets.
pub(super) fn apply_guards(
    manager: &Manager,
    name: &Name,
    spec: &mut ServiceSpec,
    base: &ServiceSpec,
    query: CheckQuery,
) -> Result<(Vec<String>, Option<String>), ApiError> {
    let warnings = labels::apply_narrowing_labels(spec, base)?;
    released::drop_outdated_note(spec, base);

    let mut inheritance = None;
    if query.may_be_of_deployment() && !query.lifts_guards() {
        inheritance = released_guards::protect_successor(manager, name, spec, query)?;
    }
    port_addresses::check_for_mistyped_port(spec, base)?;
    Ok((warnings, inheritance))
}

/// Like [`admit`], for a preview. A deployment previews a service without the ports and routes that it has yet to
/// take from another, and before its secrets exist.
pub(super) async fn preview(member: &ClusterMember, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let stored = member.intent().services.get(name).map(|stored| stored.spec.clone());
    labels::apply_narrowing_labels(spec, &stored.unwrap_or_default())?;
    admit_options(member, name, spec).await?;
    https::preview(&*member.manager()?, name, spec, TakenRoutes::Refuse).await
}

async fn admit_options(member: &ClusterMember, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    gateway_mark::check(&member.intent(), name, spec)?;
    egress::admit(member, name, spec).await?;
    policy::admission::admit_service(&member.intent(), name, spec)?;
    Ok(())
}

/// Returns the `base` of [`admit`] for a request that creates `spec`, while the service may be `stored` already.
///
/// A repeated request must come out equal to the stored service. So its labels act again, unless it has the stored
/// guards without them, as when release 0.5 has stored the labels without effect.
pub(super) fn base_of_creation(spec: &ServiceSpec, stored: Option<&ServiceSpec>) -> ServiceSpec {
    let has_same_guards = |stored: &&ServiceSpec| {
        stored.traffic.allow_from == spec.traffic.allow_from
            && stored.publish == spec.publish
            && stored.fields.port_ranges == spec.fields.port_ranges
            && stored.fields.egress == spec.fields.egress
    };
    stored.filter(has_same_guards).cloned().unwrap_or_default()
}

/// Returns the warnings for an explicit rollback that has entered the log at `revision`.
///
/// They come from the log's result, so a repeated request gets them too. After a further change, it returns `None`.
pub(super) fn warn_of_rollback(intent: &model::Intent, name: &Name, revision: u64) -> Option<Vec<String>> {
    let service = intent
        .services
        .get(name)
        .filter(|service| service.changed == revision)?;
    let before = netd_guards::with_service(intent, name, service.previous.as_ref()?);
    Some(admission::admit_rollback(&before, name, &service.spec))
}
