//! Protects a stack's data from what the rules for data cannot see, and gives a Compose project one node for its data.
//!
//! - `survey` asks the nodes what they have of the stack's volumes and paths, its *sources*.
//! - `writers` refuses a second writer beside a container or service outside the deployment.
//! - `unnamed_volumes` keeps the data that Compose would pass on from one container to the next.
//! - `homes` binds each service to the node with its data, by a label and a constraint.
//!
//! Only `survey` and this file do I/O.

mod homes;
mod survey;
#[cfg(test)]
mod tests;
mod unnamed_volumes;
mod writers;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster::files::Files;
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{DeclaredVolumes, ImageQuestion, RunnerRequest, StackSpec},
    data_rules::DataRules,
    spec::VolumePolicy,
};
use netd_util::text::list_at_most;
use tokio::time::timeout;

use self::survey::Survey;
pub(super) use self::{homes::free_from_dead_home, survey::search_nodes};
use super::store::Head;
use crate::volumes::{leader::Leader, target_check::REQUEST_WAIT};

/// How long a node may take to pull an image.
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);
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
    for (name, service) in request.services.iter_mut().filter(|_| project.is_some()) {
        let spec = &mut service.spec;
        // Compose never starts a container without its data, whatever the cluster's policy is.
        if spec.volumes.is_none() && spec.job.is_none() && !DataRules::of(&intent, spec).covers_all_data() {
            spec.volumes = Some(VolumePolicy::Stay);
            spec.stay_all = true;
        }
        unnamed_volumes::assign_names(name, spec, intent.services.get(name).map(|stored| &stored.spec));
    }

    let survey = Survey::take(leader, request).await;
    let mut notes = Vec::from_iter(survey.describe_silent_nodes());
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

            // netd keeps the volumes of an image once a task has run. A step that comes before that needs their names.
            if !service.pre_start.is_empty() && !intent.services.contains_key(name) && !head.options.is_dry_run {
                for target in read_declared_volumes(leader, files, spec, &survey).await? {
                    unnamed_volumes::declare(name, spec, &target);
                }
            }
            notes.extend(unnamed_volumes::force_stop_first(name, spec));
        }
    }

    if !request.share_data {
        notes.extend(writers::check(&head.stack, request, &intent, &survey)?);
    }
    if let Some(project) = &project {
        let facts = leader.member.facts();
        on_silent_nodes = homes::assign(request, project, &intent, &facts.health, &survey, &mut notes)?;
    }
    notes.iter().for_each(|note| head.tell(note));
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

/// Returns the paths that the image of `spec` declares as volumes. Unless a trusted node has it, the leader pulls it.
async fn read_declared_volumes(
    leader: &Leader,
    files: &Files,
    spec: &ServiceSpec,
    survey: &Survey,
) -> Result<BTreeSet<String>, ApiError> {
    let image = spec.run().image.clone().unwrap_or_default();
    let reported = |trusted: bool| {
        let mut reports = survey.reports.iter().filter(|report| report.confined != trusted);
        reports.find_map(|report| report.data.as_ref()?.images.get(&image).cloned())
    };
    if let Some(targets) = reported(true) {
        return Ok(targets);
    }

    let question = ImageQuestion {
        image: image.clone(),
        registry_auth: files.registry_auth(spec)?,
    };
    let leader = leader.clone();
    let pull = netd_support::sync::spawn(async move {
        let request = RunnerRequest::DeclaredVolumes { question };
        let answer =
            leader.ask_runner::<DeclaredVolumes>(leader.member.me, "/v1/volumes/declared", &request, PULL_TIMEOUT);
        answer.await.map(|(declared, _)| declared.targets)
    });
    match timeout(REQUEST_WAIT, pull).await {
        Ok(Ok(Ok(targets))) => Ok(targets),
        // The check of the image says what is wrong with it.
        Ok(_) => Ok(reported(false).unwrap_or_default()),
        Err(_) => {
            let message = format!("the leader is pulling {image} to find its volumes");
            Err(ApiError::new(Code::Unavailable, message, "the same again").because("pulling"))
        }
    }
}

fn list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    list_at_most(&Vec::from_iter(items), MAX_NAMED)
}
