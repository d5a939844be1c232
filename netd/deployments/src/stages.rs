//! Splits a service's rollback into two stages, if it gets back both its former files and a way to reach it.
//!
//! The first stage has only those former [entrances](crate::entrances) that the service has already, and keeps their
//! allow list and passwords. It records the rest in an annotation. Without that, a repeated rollback would assume that
//! the user has closed them.
//!
//! The second stage adds the entrances once the tasks on the living nodes are replaced and ready. The first stage
//! pauses after a failure, because its own rollback would drop the annotation.

use std::collections::BTreeMap;

use model::{
    ServiceSpec,
    https::{self, routes_of},
    problem::Problem,
    spec::{FailureAction, Mode, PortList},
};
use netd_util::shell::Word;
use serde::{Deserialize, Serialize};

use crate::{
    aliases::{has_alias, retain_aliases},
    files::has_same_files,
    guards::{
        labels::{ALLOW_FROM, keep_label_of_allow_list},
        port_addresses,
        rollback::{keep_allow_list, keep_closed_ports},
    },
    later_changes::{copy_label, keep_later_changes},
};

/// The annotation of a first stage.
pub const ANNOTATION: &str = "rollback.first-stage";

/// The value of [`ANNOTATION`]. Both specifications have only the fields in which the stages may differ.
#[derive(Serialize, Deserialize)]
struct StagedFields {
    first_stage: ServiceSpec,
    second_stage: ServiceSpec,
}

/// Whether a task of the service may run with other files than `restored` has.
///
/// That `current` has the former files proves nothing. An interrupted rollback may have stored them, and its rollout
/// ends without the tasks of a node that is cut off.
pub(crate) fn may_run_on_other_files(deployed: &ServiceSpec, current: &ServiceSpec, restored: &ServiceSpec) -> bool {
    let has_tasks = current.mode == Mode::Global || current.replicas > 0;
    let had_other_files = !has_same_files(deployed, restored)
        || !has_same_files(current, restored)
        || current.annotations.contains_key(ANNOTATION);
    has_tasks && had_other_files
}

/// Returns `restored` without the entrances that `current` lacks, or `None` if it lacks none.
pub(crate) fn first_stage(restored: &ServiceSpec, current: &ServiceSpec) -> Option<ServiceSpec> {
    let mut spec = restored.clone();
    keep_closed_ports(&mut spec, current);
    withhold_routes(&mut spec, current);
    retain_aliases(&mut spec, |network, alias| has_alias(current, network, alias));
    if !PortList::of(&spec).is_empty() || https::has_routes(&spec) {
        keep_allow_list(&mut spec, current);
        keep_label_of_allow_list(&mut spec, current);
    }
    if spec == *restored {
        return None;
    }

    // An automatic rollback would return to the other files, and drop the record of what is withheld.
    if spec.update.failure_action == FailureAction::Rollback {
        spec.update.failure_action = FailureAction::Pause;
    }

    let fields = StagedFields {
        first_stage: only_staged_fields(&spec),
        second_stage: only_staged_fields(restored),
    };
    let text = serde_json::json!(fields).to_string();
    spec.annotations.insert(ANNOTATION.to_owned(), text);
    Some(spec)
}

/// Returns `stored` with the entrances that its first stage has withheld, or `None` if it is no first stage.
///
/// The user's later changes of ports, routes and the allow list stay, as do those of fields that no stage concerns.
pub fn second_stage(stored: &ServiceSpec) -> Option<ServiceSpec> {
    let fields: StagedFields = serde_json::from_str(stored.annotations.get(ANNOTATION)?).ok()?;

    let mut first_stage = stored.clone();
    copy_staged_fields(&fields.first_stage, &mut first_stage);

    let mut spec = stored.clone();
    copy_staged_fields(&fields.second_stage, &mut spec);
    keep_later_changes(&mut spec, &first_stage, stored);
    spec.annotations.remove(ANNOTATION);
    Some(spec)
}

/// Prepares `stored` as the base to which a deployment applies its file. That ends an interrupted rollback.
///
/// A deployment keeps the addresses to which ports are bound, and an allow list from a flag. So it must know of
/// the withheld ports, and must not keep the list of the first stage.
pub fn end_first_stage(stored: &mut ServiceSpec) {
    if let Some(second) = second_stage(stored) {
        PortList::of(&second).store(stored);
        copy_label(stored, &second, port_addresses::LABEL);
        stored.allow_from.clone_from(&second.allow_from);
        copy_label(stored, &second, ALLOW_FROM);
    }
    stored.annotations.remove(ANNOTATION);
}

/// Returns the specification that `stored` stands for: its second stage, if it is the first of an interrupted rollback.
pub(crate) fn completed(stored: &ServiceSpec) -> ServiceSpec {
    second_stage(stored).unwrap_or_else(|| stored.clone())
}

fn withhold_routes(spec: &mut ServiceSpec, current: &ServiceSpec) {
    let restored = routes_of(spec);

    // A route without a port only redirects, and so leads to no task.
    let mut held = routes_of(current);
    held.retain(|key, route| route.port.is_some() && restored.contains_key(key));

    for (key, route) in &restored {
        // Without this route, a wider one of the same service would serve its requests, and ask for no password.
        let guards_held_route = route.password.is_some() && held.keys().any(|wider| wider.covers(&key.name, &key.path));
        if route.port.is_some() && !held.contains_key(key) && !guards_held_route {
            https::remove_route(spec, key);
        }

        // A password of the deployment may be what keeps clients away from the other files.
        if let Some(password) = held.get(key).and_then(|held| held.password.clone())
            && route.port.is_some()
        {
            let mut guarded = route.clone();
            guarded.password = Some(password);
            https::set_route(spec, key, guarded);
        }
    }
    if routes_of(spec) != restored {
        https::narrow_labels_to_routes(spec);
    }
}

fn only_staged_fields(spec: &ServiceSpec) -> ServiceSpec {
    let mut fields = ServiceSpec {
        run: Some(Default::default()),
        ..ServiceSpec::default()
    };
    copy_staged_fields(spec, &mut fields);
    fields
}

fn copy_staged_fields(from: &ServiceSpec, to: &mut ServiceSpec) {
    to.publish.clone_from(&from.publish);
    to.port_ranges.clone_from(&from.port_ranges);
    to.https.clone_from(&from.https);
    to.https_routes.clone_from(&from.https_routes);
    to.allow_from.clone_from(&from.allow_from);
    to.aliases.clone_from(&from.aliases);
    to.literal_aliases.clone_from(&from.literal_aliases);

    to.update.failure_action = from.update.failure_action;
    // The first stage may keep a port of mode host, which rules out some orders.
    to.update.order = from.update.order;
    to.rollback.order = from.rollback.order;
    to.move_order = from.move_order;

    copy_labels_of_entrances(&from.labels, &mut to.labels);
    if let Some(run) = &mut to.run {
        copy_labels_of_entrances(&from.run().container_labels, &mut run.container_labels);
    }
}

fn copy_labels_of_entrances(from: &BTreeMap<String, String>, to: &mut BTreeMap<String, String>) {
    let describes_entrance =
        |key: &str| [port_addresses::LABEL, ALLOW_FROM].contains(&key) || key.to_lowercase().starts_with("netd.https");

    to.retain(|key, _| !describes_entrance(key));
    to.extend(from.clone().into_iter().filter(|(key, _)| describes_entrance(key)));
}

/// Returns a warning if a rollback has stored only the first stage of this service.
pub fn warn_of_unfinished_rollback(spec: &ServiceSpec) -> Option<Problem> {
    let stack = spec.labels.get(model::STACK_LABEL)?;
    spec.annotations.contains_key(ANNOTATION).then(|| {
        Problem::new(
            "its former ports, routes and aliases are closed until its rollback ends",
            "",
        )
        .and_remedy(format!(
            "if that has failed, run `netctl stack rollback {}`",
            Word(&stack)
        ))
        .and_remedy("if you have deployed other services since, deploy the whole file instead")
        .into_warning()
    })
}
