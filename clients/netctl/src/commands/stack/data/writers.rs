//! Refuses to start a second writer on data that is in use. Two servers on one database's files destroy it.

use std::collections::BTreeSet;

use model::{
    ApiError, Code,
    api::{DataReport, DataUser},
};
use netd_compose::Origin;
use serde_json::Value;

use super::{
    mounts::{self, Source},
    survey::{Survey, stores},
};
use crate::commands::stack::{
    inventory::{Inventory, stack_of},
    plan::name_in,
};

/// Returns a note for each such writer that a deployed service has beside it already.
pub(super) fn check(
    stack: &str,
    bodies: &[Value],
    origin: Option<&Origin>,
    cluster: &Inventory,
    survey: &Survey,
    prune: bool,
) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    let mut conflicts = Vec::new();
    let rivals = Rivals {
        stack,
        origin,
        cluster,
        bodies,
        prune,
    };
    for body in bodies {
        let deployed = cluster
            .deployed(body)
            .map_or(&[][..], |info| &info.service.spec.run().mounts);
        let written = mounts::with_data(body, origin.map(|origin| &*origin.folder))
            .into_iter()
            .filter(|mount| mount.writes);
        for source in written.map(|mount| mount.source) {
            let had_it = deployed
                .iter()
                .any(|mount| !mount.read_only && Source::parse(&mount.source).as_ref() == Some(&source));
            for (report, user) in rivals.of(&source, survey) {
                // Somebody has gone back to Compose for a while, perhaps with the service scaled to 0.
                if !had_it || rivals.is_of_this_project(user) {
                    conflicts.push(Conflict {
                        service: name_in(body),
                        source: source.to_string(),
                        host: &report.hostname,
                        user,
                    });
                    continue;
                }
                notes.push(format!(
                    "{} on {} writes to {source}, as {} does",
                    user.name,
                    report.hostname,
                    name_in(body)
                ));
            }
        }
    }

    if conflicts.is_empty() {
        Ok(notes)
    } else {
        Err(refusal(&conflicts))
    }
}

struct Rivals<'a> {
    stack: &'a str,
    origin: Option<&'a Origin>,
    cluster: &'a Inventory,
    bodies: &'a [Value],
    /// Whether the deployment first ends the stack's other services.
    prune: bool,
}

impl Rivals<'_> {
    /// Looks on all nodes, since a path may be on a shared file system.
    fn of<'s>(&self, source: &Source, survey: &'s Survey) -> Vec<(&'s DataReport, &'s DataUser)> {
        let mut found = Vec::new();
        for report in &survey.reports {
            let users = stores(report, source).into_iter().flat_map(|store| &store.users);
            found.extend(users.filter(|user| self.is_rival(user)).map(|user| (report, user)));
        }
        found
    }

    fn is_of_this_project(&self, user: &DataUser) -> bool {
        let project = self.origin.map_or(self.stack, |origin| &origin.project);
        user.service.is_none()
            && user
                .project
                .as_ref()
                .is_some_and(|own| own.eq_ignore_ascii_case(project))
    }

    fn is_rival(&self, user: &DataUser) -> bool {
        if !user.writes || !(user.running || user.starts_again) {
            return false;
        }
        if self.is_of_this_project(user) {
            return true;
        }
        // Stack files share data with others as on Swarm. Backup programs and file managers mount the folders above it.
        if self.origin.is_none() || user.nested {
            return false;
        }
        user.service.as_ref().is_none_or(|service| {
            let owner = self
                .cluster
                .service(service)
                .and_then(|info| stack_of(&info.service.spec.labels));
            let is_in_file = self
                .bodies
                .iter()
                .any(|body| name_in(body).eq_ignore_ascii_case(service.as_str()));
            // A task of a removed service may still be stopping.
            owner != Some(self.stack) || !(is_in_file || self.prune)
        })
    }
}

/// Another writer on the data of a service that is to be deployed.
struct Conflict<'a> {
    service: &'a str,
    source: String,
    host: &'a str,
    user: &'a DataUser,
}

impl Conflict<'_> {
    fn fact(&self) -> String {
        let Conflict { source, host, user, .. } = self;
        let name = &user.name;
        match (&user.service, user.running) {
            (Some(_), _) => format!("the task {name} on {host} writes to {source}"),
            (None, true) => format!("the container {name} on {host} writes to {source}"),
            (None, false) => {
                format!("the stopped container {name} on {host} will start with Docker, and write to {source}")
            }
        }
    }

    /// The same for all containers of a project, so that one round of commands clears them all.
    fn way_out(&self) -> String {
        let (host, name) = (self.host, &self.user.name);
        match (&self.user.service, &self.user.project) {
            (Some(other), _) => format!("netctl service rm {other}\nif you have renamed that service, add --prune"),
            // After `down`, nothing tells whose an unnamed volume was.
            (None, Some(project)) => format!(
                "on {host}, in the project {project}: `docker update --restart no $(docker compose ps -aq)`; \
                 `docker compose stop`; deploy again; then `docker compose down`"
            ),
            (None, None) if self.user.running => {
                format!("on {host}: docker update --restart no {name}; docker stop {name}")
            }
            (None, None) => format!("on {host}: docker update --restart no {name}"),
        }
    }
}

/// Names every other writer at once. The user may have stopped a site for this deployment.
fn refusal(conflicts: &[Conflict<'_>]) -> ApiError {
    let facts = distinct(conflicts.iter().map(Conflict::fact));
    let services = distinct(conflicts.iter().map(|conflict| conflict.service.to_owned()));
    let ways_out = distinct(conflicts.iter().map(Conflict::way_out));
    ApiError::new(
        Code::Conflict,
        format!(
            "{}; {} would be a second writer, so nothing was changed",
            facts.join("; "),
            services.join(" or ")
        ),
        format!("{}\nif both may write there, add --share-data", ways_out.join("\n")),
    )
}

/// Keeps the first of equal texts.
fn distinct(texts: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    texts.filter(|text| seen.insert(text.clone())).collect()
}
