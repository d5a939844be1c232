//! Protects a stack's data before `stack deploy` changes anything.
//!
//! Volumes and bind mounts are local to a node. A deployment must not start a service on empty ones while its data
//! is elsewhere, nor beside another writer. The modules work on *bodies*, the services' specs in Swarm's JSON:
//!
//! - `mounts` reads a body's mounts, and `survey` asks the nodes what they have of them;
//! - `unnamed_volumes`, `image_volumes` and `kept_volumes` look after volumes that the file does not name;
//! - `successors` keeps `--prune` from removing a service whose successor would only wait, and `held_updates` keeps
//!   `pre_start` from stopping one that would;
//! - `writers` and `relations` prevent a second writer, and `removed_writers` waits for those that are stopping;
//! - `groups`, `homes` and `pins` bind the services of a Compose project to the node with their data;
//! - `dead_homes` frees those without data in a rollback.

mod dead_homes;
mod groups;
mod held_updates;
mod homes;
mod image_volumes;
mod kept_volumes;
mod mounts;
mod pins;
mod relations;
mod removed_writers;
mod successors;
mod survey;
#[cfg(test)]
mod tests;
mod unnamed_volumes;
mod writers;

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
pub(super) use dead_homes::free_from_dead_homes;
pub(super) use held_updates::check_update_can_start;
pub(super) use image_volumes::{Pull, add_image_volumes};
pub(super) use kept_volumes::check_kept_volumes;
use model::ApiError;
use netd_client::Client;
use netd_compose::Conversion;
pub(super) use relations::{describe_deployment, describe_partial_deployment, note_renames};
pub(super) use successors::{check_successors, wait_for_nodes_of_successors};
use survey::Survey;
pub(super) use unnamed_volumes::note_adopted;

use super::{
    inventory::Inventory,
    plan::{Planner, name_of},
    selection::Selected,
};

#[derive(Debug, Args)]
pub(super) struct DataArgs {
    /// With --spec compose: the host name of the node whose volumes and binds to use, where netctl cannot tell;
    /// may be repeated.
    #[arg(long, value_name = "NODE")]
    pub(super) data_on: Vec<String>,
    /// Deploy although a container outside the stack writes to the same volume or path, and let services that run the
    /// same program on the same files start beside each other.
    #[arg(long)]
    share_data: bool,
}

/// The flags of a deployment that [`protect`] needs.
#[derive(Clone, Copy)]
pub(super) struct ProtectFlags<'a> {
    pub(super) args: &'a DataArgs,
    pub(super) prune: bool,
    /// How long to wait for the tasks of removed services that still write to the stack's data.
    pub(super) timeout: Duration,
    pub(super) is_dry_run: bool,
}

/// Completes the bodies of `wanted` with names of volumes and with constraints. Returns notes for the user.
pub(super) async fn protect(
    netd: &Client,
    stack: &str,
    cluster: &Inventory,
    flags: ProtectFlags<'_>,
    selected: &Selected,
    wanted: &mut Conversion,
) -> Result<Vec<String>, ApiError> {
    let ProtectFlags { args, prune, .. } = flags;
    let mut notes = Vec::new();
    // Only a Compose project has an origin. A plain stack file is just checked for other writers.
    let origin = wanted.origin.as_ref();
    let bodies = &mut wanted.requests.services;

    let mut still_unnamed = BTreeMap::new();
    if origin.is_some() {
        for body in bodies.iter_mut() {
            let deployed = cluster.deployed(body).map(|info| &info.service.spec);
            let targets = unnamed_volumes::assign_names(body, deployed);
            let targets = excuse_siblings(selected.has_body(body), targets)?.unwrap_or_default();
            still_unnamed.insert(name_of(body).to_owned(), targets);
        }
    }

    let mut survey = Survey::take(netd, bodies, origin).await?;
    notes.extend(survey.notes_on_unchecked_nodes());

    if let Some(origin) = origin {
        for body in bodies.iter_mut() {
            if let Some(deployed) = cluster.deployed(body) {
                if !selected.has_body(body) {
                    continue;
                }
                let targets = still_unnamed
                    .get(name_of(body))
                    .into_iter()
                    .flatten()
                    .map(String::as_str);
                notes.extend(unnamed_volumes::note_unkept(body, deployed, &survey, targets));
                notes.extend(unnamed_volumes::check_image_volumes(body, deployed, &survey)?);
                notes.extend(mounts::changed_sources(body, deployed));
            } else {
                // A sibling's volumes lead the project to their node, so they are looked for too.
                let adopted = unnamed_volumes::adopt(body, origin, &survey, &args.data_on);
                if selected.has_body(body) {
                    notes.extend(adopted?);
                }
            }
        }
        notes.extend(
            bodies
                .iter_mut()
                .filter(|body| selected.has_body(body))
                .filter_map(unnamed_volumes::force_stop_first),
        );
    }

    if !args.share_data {
        let check = |survey: &Survey| writers::check(stack, bodies, selected, origin, cluster, survey, prune);
        match check(&survey) {
            Err(refusal) if writers::ends_by_itself(&refusal) && flags.is_dry_run => {
                notes.push("the deployment would wait until the tasks of removed services have stopped writing to this stack's data".to_owned());
            }
            Err(refusal) if writers::ends_by_itself(&refusal) => {
                let wait = removed_writers::Wait {
                    netd,
                    stack,
                    cluster,
                    bodies,
                    origin,
                };
                let is_blocked =
                    |survey: &Survey| check(survey).is_err_and(|refusal| writers::ends_by_itself(&refusal));
                survey = wait.until_stopped(survey, flags.timeout, is_blocked).await?;
                notes.extend(check(&survey)?);

                // Further nodes may have fallen silent during the wait.
                for note in survey.notes_on_unchecked_nodes() {
                    if !notes.contains(&note) {
                        notes.push(note);
                    }
                }
            }
            result => notes.extend(result?),
        }
    }

    if let Some(origin) = origin {
        let planner = Planner::new(netd, stack, wanted, cluster);
        wanted.requests.services =
            homes::pin_to_homes(&planner, origin, &survey, &args.data_on, selected, &mut notes).await?;
    }
    Ok(notes)
}

/// Turns a refusal into `None` if it concerns only services that `--only` leaves out.
fn excuse_siblings<T>(is_selected: bool, result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(error) if !is_selected && !error.retryable => Ok(None),
        result => result.map(Some),
    }
}

fn join_with_commas(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}
