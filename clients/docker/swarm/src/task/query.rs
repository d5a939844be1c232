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

/// The values that the filter `desired-state` accepts.
const STATES: &str = "new pending assigned accepted preparing ready starting running complete shutdown failed \
    rejected remove orphaned";

impl<'a> Tasks<'a> {
    /// Returns the tasks that pass `filters`. Fails if a filter names an unknown state, node or service.
    pub fn select(self, filters: &Filters) -> Result<Vec<Task<'a>>> {
        self.select_desired(filters, Task::desired_state)
    }

    /// Like [`Self::select`], with `desired` in place of [`Task::desired_state`].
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
            .map(|reference| Ok(node::find(self.nodes.values(), reference)?.id));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;

        let mut services: Vec<_> = match filters.values("service") {
            [] => self.visible_services().collect(),
            references => references
                .iter()
                .map(|reference| self.service(reference))
                .collect::<Result<_>>()?,
        };
        services.sort_by_key(|info| info.service.index);
        services.dedup_by_key(|info| info.service.index);
        services.retain(|info| filters.labels("label", &info.service.spec.labels));

        Ok(services
            .into_iter()
            .flat_map(|info| self.listed_tasks(info))
            .filter(|task| nodes.is_empty() || task.node.is_some_and(|node| nodes.contains(&node.id)))
            .filter(|task| filters.any("desired-state", |wanted| wanted.eq_ignore_ascii_case(desired(task))))
            .filter(|task| filters.any("_up-to-date", |_| task.is_up_to_date()))
            .filter(|task| matches_identity(task, filters))
            .collect())
    }

    /// Finds a task by id, id prefix or name. The id that it had before it started stays valid.
    pub fn find(self, reference: &str) -> Result<Task<'a>> {
        let mut reported = self.visible_services().flat_map(|info| self.reported_tasks(info));
        if let Some(task) = reported.find(|task| task.run().is_some_and(|run| run.id == reference)) {
            return Ok(task);
        }

        let all_tasks = || self.visible_services().flat_map(move |info| self.all_tasks(info));
        let candidates = all_tasks().map(|task| (task.id().into_owned(), task.name(), task));
        lookup("task", reference, candidates).or_else(|error| {
            // Several runs of a slot can share a provisional id. Prefer the current one.
            let started = all_tasks().filter(|task| task.provisional_id() == reference);
            started.min_by_key(|task| !task.current).ok_or(error)
        })
    }

    /// Finds a service by id, id prefix or name.
    pub fn service(self, reference: &str) -> Result<&'a ServiceInfo> {
        // This fast path avoids a scan: Traefik asks for the tasks of every service by its id, at each poll.
        let by_id = self
            .service_names
            .get(reference)
            .and_then(|name| self.services.get(name));
        if let Some(info) = by_id.filter(|info| info.meta.id == reference && service::is_visible(&info.service.spec)) {
            return Ok(info);
        }

        lookup(
            "service",
            reference,
            self.visible_services()
                .map(|info| (&info.meta.id, info.name.as_str(), info)),
        )
    }

    /// Returns the task that wrote a log line, or the slot's oldest task if the writer has left the history.
    ///
    /// All runs of a slot share one log, so the writer is the newest run that started before the line's time.
    pub fn writer(self, info: &'a ServiceInfo, line: &LogLine) -> Option<Task<'a>> {
        let Some(history) = self.histories.get(&format!("{}{}", line.task, line.node)) else {
            // The node no longer reports this slot. If it has ended there, the managers still have a record of it.
            let job = self.job(info)?;
            let (_, slot) = line.task.slot()?;
            let ran_there = job.ran_on.get(&line.node)?.contains(slot);
            return ran_there.then(|| self.job_end(info, job, slot));
        };

        let at_ms = line.at_ms.unwrap_or(u64::MAX);
        let writer = self
            .runs(info, history)
            .find(|task| task.run().is_some_and(|run| run.created_ms < at_ms));
        // A line from before the service's creation was written by an earlier service of this name.
        if writer.is_none() && at_ms >= info.meta.created_ms {
            return self.runs(info, history).last();
        }
        writer
    }

    fn visible_services(self) -> impl Iterator<Item = &'a ServiceInfo> {
        self.services
            .values()
            .filter(|info| service::is_visible(&info.service.spec))
    }
}

/// Whether the task passes the filters `runtime`, `id` and `name`. Its name is built only if that filter is set.
fn matches_identity(task: &Task<'_>, filters: &Filters) -> bool {
    filters.any("runtime", |wanted| matches!(wanted, "" | "container"))
        && filters.any("id", |wanted| task.id().starts_with(wanted))
        && (filters.values("name").is_empty() || filters.prefix("name", &task.name()))
}
