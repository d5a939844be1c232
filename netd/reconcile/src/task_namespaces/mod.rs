//! Follows each task's network namespace from its first endpoint to its last (`overlay/src/plan/handover/mod.rs`).
//!
//! A *round* reads, plans and writes the network objects. Before one, [`TaskNamespaces::release`] cleans the
//! namespaces that are no longer wanted, and [`TaskNamespaces::add_handovers`] tells the plan which of the others
//! belong to their tasks. After it, [`TaskNamespaces::record_plan`] stores what was written.

mod events;
mod ownership;
mod store;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kernel::{
    fabric::{self, Report, Round, TaskWatch},
    netns::Netns,
};
use model::{
    EndpointId, Intent, Map,
    problem::{Cause, Explain},
};
use netd_agent::endpoints::Endpoint;
use netd_config::Config;
use netd_support::problems::{record_failure, record_result};
use overlay::{Impairment, NamespaceFault, Ns, OverlayPlan, Rule, WantedNamespace, WantedObjects, names};
use ownership::Ownership;
use store::HandoverStore;

use crate::{outcome::PassOutcome, wake::ResyncHandle};

type Endpoints = Map<EndpointId, Endpoint>;

pub(crate) struct TaskNamespaces {
    handovers: HandoverStore,
    served: BTreeMap<PathBuf, ServedNamespace>,
    watch: Arc<TaskWatch>,
    /// As of the last full round. An incremental one never covers a namespace that its task has changed.
    impairments: BTreeMap<EndpointId, Impairment>,
}

struct ServedNamespace {
    /// Lets netd clean the namespace even after its path has gone.
    netns: Netns,
    /// netd's policy rules. Unlike its addresses and routes, they do not go with the veth.
    rules: BTreeSet<Rule>,
}

impl TaskNamespaces {
    pub(crate) fn open(config: &Config) -> io::Result<Self> {
        Ok(TaskNamespaces {
            handovers: HandoverStore::open(config.node.run_dir.join("handovers"))?,
            served: BTreeMap::new(),
            watch: Arc::new(TaskWatch::open()?),
            impairments: BTreeMap::new(),
        })
    }

    /// Starts the thread that requests a resync when a namespace changes or goes.
    pub(crate) fn watch_changes(&self, resync: ResyncHandle) -> io::Result<()> {
        if let Err(e) = self.watch.watch_deletions() {
            tracing::warn!("cannot tell who deletes the veth of a task: {e}; hint: give netd CAP_NET_BROADCAST");
        }
        events::spawn(&self.watch, resync)
    }

    /// Adds a record to `wanted` for each namespace that belongs to its task.
    pub(crate) fn add_handovers(&self, wanted: &mut WantedObjects, intent: &Intent, endpoints: &Endpoints) {
        let ownership = Ownership::new(intent);
        wanted.unplugged_by_host = self.watch.unplugged_by_host(|id| endpoints.contains_key(id));
        for (path, space) in &wanted.tasks {
            // A running task keeps its capabilities when an update takes them from its service.
            let record = self.handovers.all().get(path);
            if record.is_some() || endpoints_in(space, endpoints).any(|endpoint| ownership.may_change(endpoint)) {
                let mut record = record.cloned().unwrap_or_default();
                record.repairs_veths = !endpoints_in(space, endpoints).any(|endpoint| ownership.may_unplug(endpoint));
                wanted.handovers.insert(path.clone(), record);
            }
        }
    }

    /// Releases every namespace that `wanted` lacks.
    pub(crate) fn release_unwanted(&mut self, wanted: &WantedObjects, endpoints: &Endpoints) {
        let known = self.served.keys().chain(self.handovers.all().keys());
        let unwanted: BTreeSet<PathBuf> = known
            .filter(|path| !wanted.tasks.contains_key(*path))
            .cloned()
            .collect();
        for path in unwanted {
            self.release(&path, endpoints);
        }
        self.save();
    }

    /// Cleans a namespace whose last veth is being removed. While an endpoint names it, netd may serve it again,
    /// and so remembers what the task has removed.
    pub(crate) fn release(&mut self, path: &Path, endpoints: &Endpoints) {
        self.stop_serving(path);
        let Some(mut record) = self.handovers.all().get(path).cloned() else {
            return;
        };

        if endpoints
            .values()
            .any(|endpoint| endpoint.netns.as_os_str() == path.as_os_str())
        {
            record.note_withdrawal();
            self.handovers.insert(path, record);
        } else {
            self.handovers.remove(path);
        }
    }

    fn stop_serving(&mut self, path: &Path) {
        if let Some(ServedNamespace { netns, rules }) = self.served.remove(path) {
            self.watch.forget(path, &netns);
            let removed = fabric::remove_rules(&netns, &rules);
            let failure = removed.err().map(|e| e.explain().caused_by(Cause::Kernel));
            record_failure("remove netd's rules from a detached namespace", failure);
        }
    }

    /// Stores what a plan has written, and watches its namespaces from now on.
    pub(crate) fn record_plan(
        &mut self,
        wanted: &WantedObjects,
        plan: &OverlayPlan,
        report: &Report,
        endpoints: &Endpoints,
    ) {
        let mut records = plan.handovers.clone();
        for (step, _) in &report.failed {
            if let Ns::Task(path) = step.ns()
                && let Some(record) = records.get_mut(path)
            {
                record.note_failure(step);
            }
        }
        for (path, record) in records {
            self.handovers.insert(&path, record);
        }

        for (path, space) in &wanted.tasks {
            if plan.gone.contains(path) {
                self.release(path, endpoints);
            } else if let Err(e) = self.serve(path, space, endpoints) {
                tracing::debug!(netns = %path.display(), "only the periodic check will find its changes: {e}");
            }
        }
        self.save();
    }

    fn serve(&mut self, path: &Path, space: &WantedNamespace, endpoints: &Endpoints) -> io::Result<()> {
        let netns = Netns::open(path).map_err(io::Error::other)?;
        if self
            .served
            .get(path)
            .is_some_and(|former| former.netns.id() != netns.id())
        {
            self.stop_serving(path);
        }

        if !endpoints_in(space, endpoints).any(|endpoint| endpoint.owns_netns) {
            self.watch.watch_path(path, &netns);
        }
        let watched = if self.handovers.all().contains_key(path) {
            self.watch.watch_contents(&netns)
        } else {
            Ok(())
        };

        let rules = space.rules.clone();
        self.served.insert(path.to_owned(), ServedNamespace { netns, rules });
        watched
    }

    fn save(&mut self) {
        record_result(
            Cause::Disk,
            "save what netd has written to the tasks' namespaces",
            "",
            &self.handovers.save(),
        );
    }

    /// Finds the endpoints that cannot answer after a full round.
    pub(crate) fn find_impairments(&mut self, round: &Round) {
        self.impairments = overlay::find_impairments(&round.wanted, &round.survey.observed);
    }

    /// Adds the impaired endpoints to the outcome of a pass. They are no problems of the node.
    pub(crate) fn report_impairments(&mut self, intent: &Intent, endpoints: &Endpoints, outcome: &mut PassOutcome) {
        self.impairments.retain(|id, _| endpoints.contains_key(id));
        for (id, impairment) in &self.impairments {
            let is_published = endpoints
                .get(id)
                .is_some_and(|endpoint| endpoint.primary.is_none() && !endpoint.published(intent).is_empty());
            let fault = impairment
                .fault
                .filter(|fault| is_published || *fault != NamespaceFault::NoWayOut);
            outcome.impaired.insert(id.clone(), Impairment { fault, ..*impairment });
        }
    }
}

impl Drop for TaskNamespaces {
    /// The thread shares the watch, whose sockets would keep the namespaces alive.
    fn drop(&mut self) {
        for (path, served) in &self.served {
            self.watch.forget(path, &served.netns);
        }
    }
}

fn endpoints_in<'a>(space: &'a WantedNamespace, endpoints: &'a Endpoints) -> impl Iterator<Item = &'a Endpoint> {
    let ids = space.links.values().filter_map(|link| names::endpoint_of(&link.alias));
    ids.filter_map(|id| endpoints.get(&id))
}
