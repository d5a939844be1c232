//! Protects a stack's data from what the rules for data cannot see, and gives a Compose project one node for its data.
//!
//! - `survey` asks the nodes what they have of the stack's volumes and paths, its *sources*.
//! - `writers` refuses a second writer beside a container or service outside the deployment.
//! - `unnamed_volumes` and `image_volumes` keep the data that Compose would pass on from one container to the next.
//! - `homes` binds each service to the node with its data, by a label and a constraint.
//!
//! Only `survey`, `image_volumes` and this file do I/O.

mod homes;
mod image_volumes;
mod survey;
#[cfg(test)]
mod tests;
mod unnamed_volumes;
mod writers;

use std::collections::BTreeMap;

use cluster::files::Files;
use model::{ApiError, Code, Name, api::StackSpec};
use netd_util::text::list_at_most;

use self::survey::Survey;
pub(super) use self::{homes::free_from_dead_home, image_volumes::PULLING, survey::search_nodes};
use super::store::Head;
use crate::volumes::leader::Leader;

/// The most services, sources or nodes that one message names.
const MAX_NAMED: usize = 10;

/// Completes the services of a Compose project with their volumes and nodes, and checks any stack for other writers.
///
/// Returns the services whose data is on a node that does not answer, each with that node's name.
pub(super) async fn protect_data(
    leader: &Leader,
    head: &mut Head,
    request: &mut StackSpec,
    files: &Files,
) -> Result<BTreeMap<Name, String>, ApiError> {
    let intent = leader.intent();
    let project = request.project.clone();
    let mut notes = Vec::new();
    if project.is_some() {
        notes = image_volumes::declare_all(leader, request, files, head.options.is_dry_run).await?;
        for (name, service) in &mut request.services {
            let stored = intent.services.get(name).map(|stored| &stored.spec);
            unnamed_volumes::assign_names(name, &mut service.spec, stored);
        }
    }

    let survey = Survey::take(leader, request).await;
    notes.extend(survey.describe_silent_nodes());
    let mut on_silent_nodes = BTreeMap::new();
    if let Some(project) = &project {
        let StackSpec { services, only, .. } = request;
        for (name, service) in services {
            let is_selected = only.is_empty() || only.contains(name);
            let spec = &mut service.spec;
            let result = match intent.services.get(name) {
                Some(stored) => unnamed_volumes::check_hidden_files(name, spec, &stored.spec, &intent, &survey),
                None => unnamed_volumes::adopt(name, spec, project, &survey),
            };
            if !is_selected {
                continue;
            }
            notes.extend(result?);
            notes.extend(unnamed_volumes::force_stop_first(name, spec));
        }
    }

    if !request.share_data {
        match writers::check(&head.stack, request, &intent, &survey) {
            Err(error) if error.retryable && head.options.is_dry_run => {
                notes.push(format!("the deployment would wait, since {}", error.message));
            }
            result => notes.extend(result?),
        }
    }
    if let Some(project) = &project {
        let facts = leader.member.facts();
        on_silent_nodes = homes::assign(request, project, &intent, &facts.health, &survey, &mut notes)?;
    }
    notes.into_iter().for_each(|note| head.note(note));
    Ok(on_silent_nodes)
}

/// Refuses new tasks for a service whose data is on a node that does not answer.
pub(super) fn silent_home_error(service: &Name, host: &str) -> ApiError {
    let message = format!(
        "the tasks of {service} belong with their data on {host}, but cannot run there: {host} does not answer"
    );
    let hint = format!(
        "bring {host} back, or deploy the other services with --only SERVICE\n\
         if {host} is lost for good, restore its data on another node, and add --data-on NODE"
    );
    ApiError::new(Code::Conflict, message, hint)
}

fn list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    list_at_most(Vec::from_iter(items), MAX_NAMED)
}
