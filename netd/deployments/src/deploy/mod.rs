//! Plans the deployment of a stack, and each of its moves. The leader's controller does the I/O.
//!
//! 1. [`draft`] turns a request into a [`Plan`], and [`draft_rollback`] does so for a rollback. A plan never changes once
//!    the leader has admitted it. `order` finds what each service must wait for.
//! 2. [`next_moves`] derives what to do next from the plan, its [`Progress`] and the cluster's state.
//! 3. The leader makes the writes of each move, applies its event to the progress, and stores that before it asks again.
//!
//! A new leader may find a write made, and its event lost. It then gets the same move, so each write can be repeated.
//! A dry run makes the same moves on a copy of the state, with [`NoWaits`].

mod draft;
mod lost_routes;
mod moves;
mod order;
mod rollback;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Intent, Name, NetworkSpec, NodeId, STACK_LABEL, ServiceSpec,
    api::{ObjectChange, PolicyModes, PreStartStep, StackService},
    https,
    intent::Service,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::{
    draft::{Ended, Surroundings, draft},
    moves::{Event, Goal, Move, NoWaits, Observer, Outcome, Write, next_moves},
    rollback::draft_rollback,
    versions::{VERSION_OF_LABEL, choose_version, replace_versions},
};
use crate::{differs, guards::labels::keep_label_of_allow_list, later_changes::keep_later_changes, waits::Required};

/// The failures beyond this number are stored without their errors.
const MAX_ERRORS: usize = 10;

/// All that a deployment does.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub stack: String,
    /// The number under which the changes are recorded for a rollback. `None` in a rollback itself.
    pub record: Option<u64>,
    /// Whether it leaves out some services of the stack's file.
    pub is_partial: bool,
    /// Whether it ends with its last write, without waiting for the tasks.
    pub detach: bool,
    /// The jobs of `pre_start` that an earlier deployment has left, because they have failed.
    pub earlier_jobs: Vec<Name>,
    /// The networks to create.
    pub networks: BTreeMap<Name, NetworkSpec>,
    /// Each comes after its prerequisites.
    pub services: Vec<PlannedService>,
    /// Stricter modes of policy for existing networks. They come after the services, whose labels have the rules.
    pub modes: BTreeMap<Name, PolicyModes>,
}

/// What a deployment does to one service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PlannedService {
    pub name: Name,
    /// Its specification when the plan was made, or `None` if it is new.
    pub before: Option<ServiceSpec>,
    /// Its `changed` at that time, or 0.
    pub seen: u64,
    pub change: Change,
    /// The specification that the leader's admission makes of the one in `change`, as by applying its labels.
    pub admitted: Option<ServiceSpec>,
    /// What to tell the user, or `None` for a service that the deployment only counts.
    pub summary: Option<ObjectChange>,
    pub prerequisites: Vec<Prerequisite>,
    /// The steps of its `pre_start`, if they are due.
    pub steps: Vec<PreStartStep>,
    /// The number of its living replicas, if the others have ended and are to start again.
    pub living: Option<u32>,
    /// A specification that it gets first. A service that is removed gives up its routes in this way, and a rollback
    /// returns to the former files before it opens the former ports.
    pub first_stage: Option<ServiceSpec>,
    /// Whether it gets HTTPS routes that another service still has.
    pub takes_routes: bool,
    /// Its replicas that must run for the deployment to succeed. `None` if the deployment does not wait for it.
    pub required: Option<Required>,
    /// Whether others depend on it, but none requires it. Its failure is then only a warning.
    pub is_optional: bool,
    /// Whether other tasks stop before its own start. Its image must then be pulled before the first change.
    pub follows_stop: bool,
    /// The nodes that pull its image at the beginning.
    pub pull_on: Vec<NodeId>,
}

/// The write that a service gets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    None,
    Store(Box<ServiceSpec>),
    Remove,
}

/// A state that another service of the plan must reach first.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Prerequisite {
    pub service: Name,
    /// `None` if it need only be written.
    pub goal: Option<Goal>,
    /// Whether the waiting service goes on after a failure of the other.
    pub is_optional: bool,
}

/// How far a deployment has come.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    pub phase: Phase,
    /// A service without an entry is [`Stage::Pending`].
    pub stages: BTreeMap<Name, Stage>,
    /// The services that have failed. They keep the stage in which that happened.
    pub failures: BTreeMap<Name, Option<ApiError>>,
    /// Why the deployment as a whole has stopped.
    pub error: Option<ApiError>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Images are pulled. Nothing has changed yet.
    #[default]
    Preparing,
    /// The networks exist, and the services are written.
    Changing,
    /// All is written, and the tasks are awaited.
    Settling,
    Ended,
}

/// How far one service has come, in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    #[default]
    Pending,
    /// It is scaled down, for its `pre_start` or to be rid of ended replicas.
    Stopping,
    PreStart {
        completed: usize,
        /// Whether the job of the next step has been created.
        is_running: bool,
    },
    FirstStage,
    Written,
    /// Its tasks are steady, or have ended if it is removed.
    Settled,
}

impl Progress {
    pub fn stage(&self, service: &Name) -> Stage {
        self.stages.get(service).copied().unwrap_or_default()
    }

    pub fn apply(&mut self, event: Event) {
        match event {
            Event::Phase(phase) => self.phase = phase,
            Event::Stage(service, stage) => {
                self.stages.insert(service, stage);
            }
            Event::Failure(Some(service), error) => {
                let error = (self.failures.len() < MAX_ERRORS).then_some(error);
                self.failures.entry(service).or_insert(error);
            }
            Event::Failure(None, error) => {
                self.phase = Phase::Ended;
                self.error = Some(error);
            }
        }
    }
}

impl Plan {
    pub fn is_rollback(&self) -> bool {
        self.record.is_none()
    }

    /// Lists the changes in their order, and says which of them are made.
    pub fn list_changes(&self, progress: &Progress) -> Vec<ObjectChange> {
        let mut changes = Vec::new();
        let mut add = |change, is_made| changes.push(ObjectChange { is_made, ..change });

        let is_prepared = !progress.stages.is_empty() || matches!(progress.phase, Phase::Changing | Phase::Settling);
        for job in &self.earlier_jobs {
            add(ObjectChange::new("job", job, "removed"), is_prepared);
        }
        for network in self.networks.keys() {
            add(ObjectChange::new("network", network, "created"), is_prepared);
        }
        for service in &self.services {
            let stage = progress.stage(&service.name);
            for (step, completed) in service.steps.iter().zip(1..) {
                let is_running = false;
                let has_run = stage >= Stage::PreStart { completed, is_running };
                add(ObjectChange::new("job", &step.name, "run"), has_run);
            }
            if let Some(summary) = &service.summary {
                add(summary.clone(), stage >= Stage::Written);
            }
        }

        let has_succeeded = progress.phase >= Phase::Settling && !self.has_failed(progress);
        for network in self.modes.keys() {
            let mut change = ObjectChange::new("network", network, "updated");
            change.fields.push("policy".to_owned());
            add(change, has_succeeded);
        }
        changes
    }

    /// Whether the deployment has stopped, or a service that it needs has failed.
    pub fn has_failed(&self, progress: &Progress) -> bool {
        let mut needed = self.services.iter().filter(|service| !service.is_optional);
        progress.error.is_some() || needed.any(|service| progress.failures.contains_key(&service.name))
    }

    /// Brings the service `name` of a waiting request up to date, at the end of this deployment.
    ///
    /// It gets the changes that somebody has made by hand meanwhile, and loses the routes that only the former labels name.
    /// If its client has read the service before this plan was made, it stays outdated, and is refused at its turn.
    pub fn pass_on_changes_by_hand(
        &self,
        progress: &Progress,
        intent: &Intent,
        name: &Name,
        waiting: &mut StackService,
    ) {
        let planned = self.services.iter().find(|service| service.name == *name);
        let Some(planned) = planned.filter(|planned| waiting.seen.is_none_or(|seen| seen >= planned.seen)) else {
            return;
        };
        let spec = &mut waiting.spec;
        if let Some(before) = &planned.before {
            drop_routes_of_former_labels(spec, before);
        }

        let current = intent.services.get(name);
        let changed = current.map_or(0, |current| current.changed);
        if waiting.seen.is_some_and(|seen| seen != changed) {
            waiting.seen = Some(changed);
            // This deployment may have started the new tasks for which the client asks.
            spec.env.remove(ServiceSpec::RESTART);
        }

        let Some(current) = current else { return };
        let written = planned.admitted.as_ref();
        let written =
            written.filter(|written| progress.stage(name) >= Stage::Written || !differs(written, &current.spec));
        if let Some(base) = written.or(planned.before.as_ref()) {
            keep_changes_by_hand(spec, base, current);
        }
    }
}

impl PlannedService {
    /// A service that the deployment neither changes nor waits for.
    fn untouched(name: &Name, intent: &Intent) -> PlannedService {
        PlannedService {
            name: name.clone(),
            before: intent.services.get(name).map(|service| unmarked(&service.spec)),
            seen: intent.services.get(name).map_or(0, |service| service.changed),
            change: Change::None,
            admitted: None,
            summary: None,
            prerequisites: Vec::new(),
            steps: Vec::new(),
            living: None,
            first_stage: None,
            takes_routes: false,
            required: None,
            is_optional: false,
            follows_stop: false,
            pull_on: Vec::new(),
        }
    }

    /// The specification to store, if there is one.
    pub fn spec(&self) -> Option<&ServiceSpec> {
        match &self.change {
            Change::Store(spec) => Some(spec),
            Change::None | Change::Remove => None,
        }
    }

    /// Takes note of what the admission has made of the specification. Drops the write if it would change nothing.
    ///
    /// `stored` is the service before the deployment.
    pub fn adopt(&mut self, admitted: ServiceSpec, stored: Option<&Service>) {
        let (Some(stored), Some(summary)) = (stored, &mut self.summary) else {
            self.admitted = Some(admitted);
            return;
        };

        summary.fields = changed_fields(&stored.spec, &admitted);
        let action = if differs(&stored.spec, &admitted) {
            "updated"
        } else if admitted.job.is_some() {
            "run again"
        } else if stored.spec.replaces(&admitted) {
            "restarted"
        } else if self.living.is_some() {
            "partly restarted"
        } else {
            "unchanged"
        };
        summary.action = action.to_owned();

        if needs_write(stored, &admitted) {
            self.admitted = Some(admitted);
        } else {
            self.change = Change::None;
        }
    }
}

/// Whether storing `next` has any effect. It also resumes a paused rollout.
fn needs_write(stored: &Service, next: &ServiceSpec) -> bool {
    // These annotations only let Docker's clients read back the spelling of their requests.
    let significant = |spec: &ServiceSpec| {
        let mut spec = spec.clone();
        spec.annotations.remove("docker.spec");
        spec.annotations.remove("docker.based-on");
        spec
    };
    let mut rollout = stored.rollout.iter();
    significant(&stored.spec) != significant(next) || rollout.any(|rollout| rollout.is_open() && !rollout.is_moving())
}

/// Gives `spec` those changes from `base` to `current` that concern who may reach the service, and where it runs.
///
/// A deployment was derived from `base`, and must not reopen what somebody has closed since. It decides the replicas.
fn keep_changes_by_hand(spec: &mut ServiceSpec, base: &ServiceSpec, current: &Service) {
    let mut base = unmarked(base);
    base.replicas = current.spec.replicas;

    let is_rollback = current.rollout.as_ref().is_some_and(|rollout| rollout.is_rollback());
    let has_rolled_back = is_rollback && base.replaces(&unmarked(&current.spec));
    if differs(&base, &current.spec) && !has_rolled_back {
        keep_later_changes(spec, &base, &current.spec);
        keep_label_of_allow_list(spec, &current.spec);
    }
}

/// A client derives `spec` from the stored service, with the routes of that one's labels. Once the service has other
/// labels, the admission would take those routes for published ones, and keep them.
fn drop_routes_of_former_labels(spec: &mut ServiceSpec, former: &ServiceSpec) {
    let kept = https::routes_from_labels(spec).unwrap_or_default();
    for key in https::routes_from_labels(former).unwrap_or_default().keys() {
        if !kept.contains_key(key) {
            https::remove_route(spec, key);
        }
    }
}

/// Whether an object with these labels belongs to `stack`.
pub fn is_of_stack(labels: &BTreeMap<String, String>, stack: &str) -> bool {
    labels.get(STACK_LABEL).is_some_and(|own| own == stack)
}

/// Returns a specification as clients read it.
pub fn unmarked(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.unmark();
    spec
}

/// Returns the dotted paths of the fields that differ, without netd's own marks and annotations.
fn changed_fields(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    fn paths_below(path: &str, old: &Value, new: &Value) -> Vec<String> {
        match (old, new) {
            _ if old == new || path == ".annotations" => Vec::new(),
            (Value::Object(before), Value::Object(after)) => {
                let keys = BTreeSet::from_iter(before.keys().chain(after.keys())).into_iter();
                keys.flat_map(|key| paths_below(&format!("{path}.{key}"), &old[key], &new[key]))
                    .collect()
            }
            _ => vec![path.trim_start_matches('.').to_owned()],
        }
    }
    paths_below("", &json!(unmarked(old)), &json!(unmarked(new)))
}

/// Returns a function for `map_err` that puts `KIND NAME: ` in front of an error's message.
pub fn with_object_name<E: Into<ApiError>>(kind: &str, name: impl std::fmt::Display) -> impl FnOnce(E) -> ApiError {
    move |error| {
        let mut error = error.into();
        error.message = format!("{kind} {name}: {}", error.message);
        error
    }
}
