//! Selects tasks by filters, by id, or by a line of their log.

use model::api::{LogLine, ServiceInfo};

use super::{Task, Tasks};
use crate::{Error, Filters, Result, lookup, node, service};

/// The filters of `GET /tasks`.
pub const FILTERS: &[&str] = &[
    "id",
    "name",
    "label",
    "service",
    "node",
    "desired-state",
    "runtime",
    "_up-to-date",
];

const STATES: &str = "new pending assigned accepted preparing ready starting running complete shutdown failed \
    rejected remove orphaned";

impl<'a> Tasks<'a> {
    pub fn select(self, filters: &Filters) -> Result<Vec<Task<'a>>> {
        self.select_desired(filters, Task::desired_state)
    }

    pub(super) fn select_desired(
        self,
        filters: &Filters,
        desired: fn(&Task<'a>) -> &'static str,
    ) -> Result<Vec<Task<'a>>> {
        let is_state = |word: &str| STATES.split(' ').any(|state| state.eq_ignore_ascii_case(word));
        if let Some(word) = filters.values("desired-state").iter().find(|word| !is_state(word)) {
            return Err(Error::invalid(format!("Invalid desired-state filter: '{word}'")));
        }
        let nodes = filters
            .values("node")
            .iter()
            .map(|term| Ok(node::find(self.nodes.values(), term)?.id));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        let mut services: Vec<_> = match filters.values("service") {
            [] => self.visible().collect(),
            terms => terms.iter().map(|term| self.service(term)).collect::<Result<_>>()?,
        };
        services.sort_by_key(|info| info.service.index);
        services.dedup_by_key(|info| info.service.index);
        services.retain(|info| filters.labels("label", &info.service.spec.labels));
        let matches = |task: &Task<'a>| {
            (nodes.is_empty() || task.node.is_some_and(|node| nodes.contains(&node.id)))
                && filters.any("desired-state", |wanted| wanted.eq_ignore_ascii_case(desired(task)))
                && filters.any("_up-to-date", |_| task.is_up_to_date())
                && filters.any("runtime", |wanted| matches!(wanted, "" | "container"))
                && filters.any("id", |wanted| task.id().starts_with(wanted))
                && (filters.values("name").is_empty() || filters.prefix("name", &task.name()))
        };
        Ok(services
            .into_iter()
            .flat_map(|info| self.listed(info))
            .filter(matches)
            .collect())
    }

    /// Finds a task by id, id prefix or name. The id that it had before it started stays valid.
    pub fn find(self, term: &str) -> Result<Task<'a>> {
        let mut reported = self.visible().flat_map(|info| self.reported(info));
        if let Some(task) = reported.find(|task| task.run().is_some_and(|run| run.id == term)) {
            return Ok(task);
        }
        let all = || self.visible().flat_map(move |info| self.all(info));
        lookup(
            "task",
            term,
            all().map(|task| (task.id().into_owned(), task.name(), task)),
        )
        .or_else(|error| {
            let started = all().filter(|task| task.provisional_id() == term);
            started.min_by_key(|task| !task.current).ok_or(error)
        })
    }

    pub fn service(self, term: &str) -> Result<&'a ServiceInfo> {
        // Traefik asks for the tasks of every service by its id, at each poll.
        let by_id = self.service_names.get(term).and_then(|name| self.services.get(name));
        if let Some(info) = by_id.filter(|info| info.meta.id == term && service::is_visible(&info.service.spec)) {
            return Ok(info);
        }
        lookup(
            "service",
            term,
            self.visible().map(|info| (&info.meta.id, info.name.as_str(), info)),
        )
    }

    /// The task that wrote a line, or the slot's oldest if that has left the history. All runs of a slot share one log.
    pub fn writer(self, info: &'a ServiceInfo, line: &LogLine) -> Option<Task<'a>> {
        let Some(history) = self.histories.get(&format!("{}{}", line.task, line.node)) else {
            let (job, (_, slot)) = (self.job(info)?, line.task.slot()?);
            let ran_there = job.ran_on.get(&line.node)?.contains(slot);
            return ran_there.then(|| self.job_end(info, job, slot));
        };
        let at_ms = line.at_ms.unwrap_or(u64::MAX);
        self.runs(info, history)
            .find(|task| task.run().is_some_and(|run| run.created_ms < at_ms))
            .or_else(|| {
                self.runs(info, history)
                    .last()
                    .filter(|_| at_ms >= info.meta.created_ms)
            })
    }

    fn visible(self) -> impl Iterator<Item = &'a ServiceInfo> {
        self.services
            .values()
            .filter(|info| service::is_visible(&info.service.spec))
    }
}
