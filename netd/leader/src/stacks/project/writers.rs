//! Refuses to start a second writer on data that is in use. Two servers on one database's files destroy it.
//!
//! The rules for data know neither plain containers on a path, nor other programs of another stack.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, Intent,
    api::{DataUser, StackSpec},
    data_sharing::has_share_label,
};
use netd_deployments::deploy::is_of_stack;
use netd_util::shell::Word;

use super::{
    list,
    survey::{Source, Survey, data_mounts},
};

/// Fails if a selected service would begin to write to a source that has another writer. If it writes there already,
/// returns a note instead.
///
/// The error names all writers. The user may have stopped a site for this deployment, so each further attempt counts.
pub(super) fn check(
    stack: &str,
    request: &StackSpec,
    intent: &Intent,
    survey: &Survey,
) -> Result<Vec<String>, ApiError> {
    let project = request.project.as_ref();
    let directory = project.map_or("", |project| &project.directory);
    let is_of_own_project = |user: &DataUser| {
        let own = project.map_or(stack, |project| &project.name);
        user.service.is_none() && user.project.iter().any(|name| name.eq_ignore_ascii_case(own))
    };

    let mut notes = Vec::new();
    let mut refused = BTreeSet::new();
    let mut causes = BTreeSet::new();
    let mut remedies = BTreeSet::new();
    let mut stopping = None;
    for (name, service) in request.services.iter().filter(|(name, _)| request.selects(name)) {
        let before = intent
            .services
            .get(name)
            .map(|stored| data_mounts(&stored.spec, directory));
        for (source, _) in data_mounts(&service.spec, directory)
            .iter()
            .filter(|(_, mount)| !mount.read_only)
        {
            let writes_already = before
                .iter()
                .flatten()
                .any(|(old, mount)| old == source && !mount.read_only);

            // All nodes count, since a path may be on a shared file system.
            for report in &survey.reports {
                let host = &report.hostname;
                let users = source.stores_on(report).into_iter().flat_map(|store| &store.users);
                for user in users.filter(|user| user.writes && (user.running || user.starts_again)) {
                    let other = user.service.as_ref().map(|other| (other, intent.services.get(other)));
                    let is_other_writer = match other {
                        _ if is_of_own_project(user) => true,
                        // A stack file may share data, as on Swarm. Backup programs mount the directories above the data.
                        _ if project.is_none() || user.nested => false,
                        None => true,
                        Some((_, None)) => {
                            stopping = stopping.or((!writes_already).then(|| stopping_error(user, host, source)));
                            false
                        }
                        Some((other, Some(stored))) => {
                            let is_deployed = request.prune || request.services.contains_key(other);
                            let is_allowed = has_share_label(&stored.spec) || has_share_label(&service.spec);
                            !(is_allowed || (is_deployed && is_of_stack(&stored.spec.labels, stack)))
                        }
                    };

                    // The project's own container is always a conflict. Somebody has gone back to Compose for a while.
                    if is_other_writer && writes_already && !is_of_own_project(user) {
                        notes.push(format!("{} on {host} writes to {source}, as {name} does", user.name));
                    } else if is_other_writer {
                        let is_sibling = other
                            .iter()
                            .any(|(_, stored)| stored.iter().any(|stored| is_of_stack(&stored.spec.labels, stack)));
                        refused.insert(name);
                        causes.insert(format!("{} {source}", describe_writer(user, host)));
                        remedies.insert(describe_remedy(user, host, is_sibling));
                    }
                }
            }
        }
    }
    if refused.is_empty() {
        return stopping.map_or(Ok(notes), Err);
    }

    let causes = Vec::from_iter(causes).join("; ");
    let message = format!("{causes}; {} would be a second writer", list(refused));
    let mut remedies = Vec::from_iter(remedies);
    remedies.push("if both may write there, add --share-data".to_owned());
    Err(ApiError::new(Code::Conflict, message, remedies.join("\n")))
}

/// The task of a removed service ends by itself. Its node would hold a service back until then, but not a job.
fn stopping_error(user: &DataUser, host: &str, source: &Source) -> ApiError {
    let name = &user.name;
    let mut error = ApiError::new(
        Code::Conflict,
        format!("the task {name} on {host}, whose service is removed, still writes to {source}"),
        format!("deploy again when {name} has stopped; if it does not, on {host}: systemctl status netd-run"),
    );
    error.retryable = true;
    error
}

fn describe_writer(user: &DataUser, host: &str) -> String {
    let name = &user.name;
    match (&user.service, user.running) {
        (Some(_), _) => format!("the task {name} on {host} writes to"),
        (None, true) => format!("the container {name} on {host} writes to"),
        (None, false) => format!("the stopped container {name} on {host} will start with Docker, and write to"),
    }
}

/// All containers of a project get the same text, so one round of commands suffices.
fn describe_remedy(user: &DataUser, host: &str, is_sibling: bool) -> String {
    let name = Word(&user.name);
    match (&user.service, &user.project) {
        (Some(other), _) if is_sibling => format!("if you have renamed {other}, add --prune"),
        (Some(other), _) => {
            format!("give each service its own files\nif this deployment replaces {other}: netctl service rm {other}")
        }
        // `down` comes last: it removes the containers, which alone tell whose an unnamed volume is.
        (None, Some(project)) => format!(
            "on {host}, in the project {project}: `docker update --restart no $(docker compose ps -aq)`; \
             `docker compose stop`; deploy again; then `docker compose down`"
        ),
        (None, None) if user.running => format!("on {host}: docker update --restart no {name}; docker stop {name}"),
        (None, None) => format!("on {host}: docker update --restart no {name}"),
    }
}
