//! Asks all nodes what they have of a stack's volumes and bind-mounted paths (its *sources*).
//!
//! The nodes' reports say what is on their disks. The *register* is the managers' record of each node's
//! *copy* of a volume: which services use it, and whether a move has made it outdated. A [`Survey`]
//! combines both.

use std::collections::BTreeSet;

use model::{
    ApiError, Name,
    api::{DataReport, DataSearch, DataStore, RecordedCopy},
    register::CopyState,
    task_data::{is_random_name, normalize_target},
};
use netd_client::Client;
use netd_compose::Origin;
use serde_json::Value;

use super::mounts::{self, Source};
use crate::commands::stack::plan::name_of;

#[derive(Default)]
pub(super) struct Survey {
    /// One report for each node, with either its data or an error.
    pub(super) reports: Vec<DataReport>,
    register: Vec<RecordedCopy>,
}

impl Survey {
    pub(super) fn new(reports: Vec<DataReport>) -> Survey {
        Survey {
            reports,
            register: Vec::new(),
        }
    }

    /// Searches for all data that `bodies` mount. Only a Compose project, which has an `origin`, needs the
    /// register.
    pub(super) async fn take(netd: &Client, bodies: &[Value], origin: Option<&Origin>) -> Result<Survey, ApiError> {
        let mut search = DataSearch {
            project: origin.map(|origin| origin.project.clone()),
            ..DataSearch::default()
        };
        let project_dir = origin.map(|origin| &*origin.folder);
        for mount in bodies.iter().flat_map(|body| mounts::data_mounts(body, project_dir)) {
            match mount.source {
                Source::Volume(name) => search.volumes.insert(name),
                Source::Path(path) => search.paths.insert(path),
            };
        }

        let register: Vec<RecordedCopy> = match origin {
            None => Vec::new(),
            Some(_) => netd.get("/v1/volumes/register").await?,
        };

        // The file does not name the unnamed volumes that an earlier deployment took over.
        for body in bodies {
            let former = register.iter().filter(|copy| is_former_unnamed(copy, name_of(body)));
            search.volumes.extend(former.map(|copy| copy.name.clone()));
        }

        let mut survey = Survey::ask(netd, &search).await?;
        survey.apply_register(register);
        Ok(survey)
    }

    /// The unnamed volumes of a removed service of this name, unless their nodes say that they are gone or empty.
    pub(super) fn former_unnamed(&self, service: &str) -> Vec<&RecordedCopy> {
        let may_have_files = |copy: &&RecordedCopy| {
            let report = self.reports.iter().find(|report| report.node == copy.node);
            report
                .and_then(|report| report.data.as_ref())
                .is_none_or(|data| data.has_files(&copy.name))
        };
        let former = self.register.iter().filter(|copy| is_former_unnamed(copy, service));
        former.filter(may_have_files).collect()
    }

    /// Whether netd keeps the unnamed volume that a deployed service has at `target`.
    pub(super) fn keeps_unnamed(&self, service: &Name, target: &str) -> bool {
        let target = Some(normalize_target(target));
        self.register
            .iter()
            .any(|copy| copy.services.contains(service) && copy.unnamed_target == target)
    }

    /// Sends `search` to all nodes, unless it is empty. The result has no register.
    pub(super) async fn ask(netd: &Client, search: &DataSearch) -> Result<Survey, ApiError> {
        if *search == DataSearch::default() {
            return Ok(Survey::default());
        }
        Ok(Survey::new(netd.post("/v1/volumes/search", search).await?))
    }

    /// Adds the register. The source of a finished move and the target of an unfinished one then count as
    /// empty.
    pub(super) fn apply_register(&mut self, register: Vec<RecordedCopy>) {
        for copy in register.iter().filter(|copy| is_unusable(copy)) {
            let report = self.reports.iter_mut().find(|report| report.node == copy.node);
            if let Some(store) = report.and_then(|report| report.data.as_mut()?.volumes.get_mut(&copy.name)) {
                store.empty = true;
            }
        }
        self.register = register;
    }

    fn recorded(&self, source: &Source) -> impl Iterator<Item = &RecordedCopy> {
        self.register.iter().filter(move |copy| match source {
            Source::Volume(pattern) => DataSearch::matches(pattern, &copy.name),
            Source::Path(_) => false,
        })
    }

    pub(super) fn unusable_copy(&self, source: &Source) -> Option<&RecordedCopy> {
        self.recorded(source).find(|copy| is_unusable(copy))
    }

    /// Returns the report of the node whose copy counts for the managers: tasks used it last, or the operator
    /// chose it.
    ///
    /// Returns `None` if the register names no such node, or several.
    pub(super) fn authoritative_node(&self, source: &Source) -> Option<&DataReport> {
        let mut copies = Vec::from_iter(self.recorded(source).filter(|copy| !is_unusable(copy)));
        // The register names no removed service as a user, but still tells which copies it has left.
        if copies.iter().any(|copy| !copy.services.is_empty()) {
            copies.retain(|copy| !copy.services.is_empty())
        } else {
            copies.retain(|copy| copy.left_by.is_empty())
        }

        let node = copies.first()?.node;
        let is_clear = copies
            .iter()
            .all(|copy| copy.node == node && copy.state == CopyState::Current);
        if !is_clear {
            return None;
        }
        self.reports.iter().find(|report| report.node == node)
    }

    /// Names a node that had files or a writer in `earlier`, and has not answered in this survey.
    pub(super) fn find_host_lost_since<'e>(&self, earlier: &'e Survey) -> Option<&'e str> {
        let answered = self.reports.iter().filter(|report| report.data.is_some());
        let answered = BTreeSet::from_iter(answered.map(|report| report.node));

        let mut involved = earlier.reports.iter().filter(|report| has_files_or_writer(report));
        let lost = involved.find(|report| !answered.contains(&report.node))?;
        Some(&lost.hostname)
    }

    /// A sentence for each node without an answer.
    pub(super) fn notes_on_unchecked_nodes(&self) -> impl Iterator<Item = String> {
        self.reports.iter().filter_map(|report| {
            let why = &report.error.as_ref()?.message;
            Some(format!(
                "the volumes and containers of {} were not checked: {why}",
                report.hostname
            ))
        })
    }
}

/// Whether `copy` is a usable unnamed volume that a removed service of this name had.
fn is_former_unnamed(copy: &RecordedCopy, service: &str) -> bool {
    let mut former_users = copy.former_users.iter();
    let was_user = former_users.any(|user| user.as_str().eq_ignore_ascii_case(service));
    was_user && is_random_name(&copy.name) && !is_unusable(copy)
}

fn has_files_or_writer(report: &DataReport) -> bool {
    let Some(data) = &report.data else { return false };
    let mut stores = data.volumes.values().chain(data.paths.values());
    stores.any(|store| !store.empty || store.users.iter().any(|user| user.writes))
}

fn is_unusable(copy: &RecordedCopy) -> bool {
    matches!(copy.state, CopyState::Outdated | CopyState::Incoming)
}

/// Returns what one node has of a source. A name with a template can match several volumes.
pub(super) fn stores_of<'r>(report: &'r DataReport, source: &Source) -> Vec<&'r DataStore> {
    let Some(data) = &report.data else { return Vec::new() };
    match source {
        Source::Path(path) => data.paths.get(path).into_iter().collect(),
        Source::Volume(pattern) => {
            let matching = data
                .volumes
                .iter()
                .filter(|(name, _)| DataSearch::matches(pattern, name));
            matching.map(|(_, store)| store).collect()
        }
    }
}
