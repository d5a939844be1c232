//! Refuses to start a second writer on data that is in use. Two servers on one database's files destroy it.
//!
//! For each volume or host path (*source*), the nodes report its *users*: the tasks and plain containers that mount it.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{DataReport, DataUser},
    data_sharing::{SHARE_LABEL, has_share_label},
};
use netd_compose::Origin;
use netd_util::shell::Word;
use serde_json::Value;

use super::{
    mounts::{self, Source},
    survey::{Survey, stores_of},
};
use crate::commands::stack::{
    inventory::{Inventory, stack_of},
    plan::name_of,
    selection::Selected,
};

/// Fails if a selected service in `bodies` would begin to write to a source that has another writer.
///
/// If the deployed service writes there already, returns a note instead. See also [`ends_by_itself`].
pub(super) fn check(
    stack: &str,
    bodies: &[Value],
    selected: &Selected,
    origin: Option<&Origin>,
    cluster: &Inventory,
    survey: &Survey,
    prune: bool,
) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    let mut conflicts = Vec::new();
    let search = WriterSearch {
        stack,
        origin,
        cluster,
        bodies,
        prune,
    };

    for body in bodies.iter().filter(|body| selected.has_body(body)) {
        let deployed = cluster
            .deployed(body)
            .map_or(&[][..], |info| &info.service.spec.run().mounts);
        let written = mounts::data_mounts(body, origin.map(|origin| &*origin.folder))
            .into_iter()
            .filter(|mount| mount.writes);
        for source in written.map(|mount| mount.source) {
            let already_writes = deployed
                .iter()
                .any(|mount| !mount.read_only && Source::parse(&mount.source).as_ref() == Some(&source));
            for (report, user) in search.writers_of(&source, survey) {
                let other = user.service.as_ref().and_then(|name| cluster.service(name));
                let other = other.map(|info| &info.service.spec);
                if other.is_some_and(|other| has_share_label(other) || allows_sharing(body)) {
                    continue;
                }

                // The project's own container is always a conflict. Somebody has gone back to Compose for a while,
                // perhaps with the service scaled to 0.
                if !already_writes || search.is_of_this_project(user) {
                    conflicts.push(Conflict {
                        service: name_of(body),
                        source: source.to_string(),
                        host: &report.hostname,
                        user,
                        is_of_stack: other.is_some_and(|other| stack_of(&other.labels) == Some(stack)),
                        is_removed: user.service.is_some() && other.is_none(),
                    });
                    continue;
                }
                notes.push(format!(
                    "{} on {} writes to {source}, as {} does",
                    user.name,
                    report.hostname,
                    name_of(body)
                ));
            }
        }
    }

    if conflicts.is_empty() {
        Ok(notes)
    } else {
        Err(conflict_error(&conflicts))
    }
}

/// Whether a refusal of [`check`] concerns only tasks of removed services, which are stopping already.
pub(super) fn ends_by_itself(refusal: &ApiError) -> bool {
    refusal.retryable
}

/// Whether `body` has the label that lets other services write to its files.
fn allows_sharing(body: &Value) -> bool {
    let of_containers = &body["TaskTemplate"]["ContainerSpec"]["Labels"][SHARE_LABEL];
    let value = body["Labels"][SHARE_LABEL].as_str().or(of_containers.as_str());

    let mut spec = ServiceSpec::default();
    spec.labels
        .extend(value.map(|value| (SHARE_LABEL.to_owned(), value.to_owned())));
    has_share_label(&spec)
}

/// Decides which users of a source are writers outside the deployment.
struct WriterSearch<'a> {
    stack: &'a str,
    origin: Option<&'a Origin>,
    cluster: &'a Inventory,
    bodies: &'a [Value],
    /// Whether the deployment first ends the stack's other services.
    prune: bool,
}

impl WriterSearch<'_> {
    /// Returns the other writers of `source` on all nodes, since a path may be on a shared file system.
    fn writers_of<'s>(&self, source: &Source, survey: &'s Survey) -> Vec<(&'s DataReport, &'s DataUser)> {
        let mut found = Vec::new();
        for report in &survey.reports {
            let users = stores_of(report, source).into_iter().flat_map(|store| &store.users);
            found.extend(
                users
                    .filter(|user| self.is_other_writer(user))
                    .map(|user| (report, user)),
            );
        }
        found
    }

    /// Whether `user` is a container that Compose has started for this same project.
    fn is_of_this_project(&self, user: &DataUser) -> bool {
        let project = self.origin.map_or(self.stack, |origin| &origin.project);
        user.service.is_none()
            && user
                .project
                .as_ref()
                .is_some_and(|own| own.eq_ignore_ascii_case(project))
    }

    /// Whether `user` could write to the source beside the deployment's tasks.
    fn is_other_writer(&self, user: &DataUser) -> bool {
        let may_run = user.running || user.starts_again;
        if !user.writes || !may_run {
            return false;
        }
        if self.is_of_this_project(user) {
            return true;
        }

        // A plain stack file may share data with others, as on Swarm. A nested user is no conflict either: backup
        // programs and file managers mount the directories above the data.
        if self.origin.is_none() || user.nested {
            return false;
        }

        match &user.service {
            Some(service) => !self.updates_or_prunes(service),
            None => true,
        }
    }

    /// Whether this deployment controls the tasks of `service`.
    ///
    /// It does not if the service was removed earlier. Such a service's tasks may still be stopping, and so writing.
    fn updates_or_prunes(&self, service: &Name) -> bool {
        let deployed = self.cluster.service(service);
        let owner = deployed.and_then(|info| stack_of(&info.service.spec.labels));
        let is_in_file = self
            .bodies
            .iter()
            .any(|body| name_of(body).eq_ignore_ascii_case(service.as_str()));
        owner == Some(self.stack) && (is_in_file || self.prune)
    }
}

/// Another writer on the data of a service that is to be deployed.
struct Conflict<'a> {
    service: &'a str,
    source: String,
    host: &'a str,
    user: &'a DataUser,
    /// Whether the writer is a service of the deployed stack, which `--prune` would remove.
    is_of_stack: bool,
    /// Whether the writer is a task of a service that no longer exists.
    is_removed: bool,
}

impl Conflict<'_> {
    fn describe(&self) -> String {
        let Conflict { source, host, user, .. } = self;
        let name = &user.name;
        match (&user.service, user.running) {
            (Some(_), _) if self.is_removed => {
                format!("the task {name} on {host}, whose service is removed, still writes to {source}")
            }
            (Some(_), _) => format!("the task {name} on {host} writes to {source}"),
            (None, true) => format!("the container {name} on {host} writes to {source}"),
            (None, false) => {
                format!("the stopped container {name} on {host} will start with Docker, and write to {source}")
            }
        }
    }

    /// Says how to stop the writer. All containers of a project get the same text, so one round of commands
    /// suffices.
    fn remedy(&self) -> String {
        let host = self.host;
        let name = &self.user.name;
        match (&self.user.service, &self.user.project) {
            (Some(_), _) if self.is_removed => {
                format!("deploy again when {name} has stopped; if it does not, on {host}: systemctl status netd-run")
            }
            (Some(other), _) if self.is_of_stack => format!("if you have renamed {other}, add --prune"),
            (Some(other), _) => format!(
                "give each service its own files\nif this deployment replaces {other}: netctl service rm {other}"
            ),
            // `down` comes last: it removes the containers, which alone tell whose an unnamed volume is.
            (None, Some(project)) => format!(
                "on {host}, in the project {project}: `docker update --restart no $(docker compose ps -aq)`; \
                 `docker compose stop`; deploy again; then `docker compose down`"
            ),
            (None, None) if self.user.running => {
                format!(
                    "on {host}: docker update --restart no {name}; docker stop {name}",
                    name = Word(&name)
                )
            }
            (None, None) => format!("on {host}: docker update --restart no {}", Word(&name)),
        }
    }
}

/// Builds an error that names every other writer at once. The user may have stopped a site for this
/// deployment, so each further attempt would prolong the outage.
fn conflict_error(conflicts: &[Conflict<'_>]) -> ApiError {
    let descriptions = distinct(conflicts.iter().map(Conflict::describe));
    let services = distinct(conflicts.iter().map(|conflict| conflict.service.to_owned()));

    let ends_by_itself = conflicts.iter().all(|conflict| conflict.is_removed);
    let mut remedies = distinct(conflicts.iter().map(Conflict::remedy));
    if !ends_by_itself {
        remedies.push("if both may write there, add --share-data".to_owned());
    }

    let mut error = ApiError::new(
        Code::Conflict,
        format!(
            "{}; {} would be a second writer, so nothing was changed",
            descriptions.join("; "),
            services.join(" or ")
        ),
        remedies.join("\n"),
    );
    error.retryable = ends_by_itself;
    error
}

/// Removes duplicates, and keeps the order.
fn distinct(texts: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    texts.filter(|text| seen.insert(text.clone())).collect()
}
