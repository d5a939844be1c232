//! The API for runners: the programs, such as netd-run, that start a node's tasks.
//!
//! A runner watches its *assignments*, the complete list of tasks that it should run. [`RunnerWatch`] derives
//! that list from the intent, the cluster's desired state. Each task fills a *slot*, one replica of its
//! service. The runner reports back through the handlers at the end of this file.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::extract::{Path, State};
use cluster::{files::TaskContext, moves::Moves, rows::Facts, volumes};
use model::{
    Code, EndpointId, Intent, Name, NodeId, Release, ServiceSpec,
    api::{
        Assignment, Assignments, CallerRole, DockerNetwork, Done, EngineDescription, GenericResource, RunnerStatus,
        TaskDetails, TaskStatus,
    },
    intent::{ObjectKey, Service},
    reasons::TaskReason,
    spec::{DockerHealth, Limits, RestartBackoff},
};
use netd_agent::{
    assignments::AssignmentWatch,
    runner_presence::{RunnerGuard, RunnerName, Runners},
    task_tracker::Withheld,
};
use netd_lifecycle::ClusterMember;
use netd_peer::Caller;

use super::data_writer;
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
    },
};

/// Interval of checks whether a task on another node has ended.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What a runner's next line says about one task.
enum Disposition {
    Assign,
    /// Repeat the assignment of the last line, if that had one.
    Unchanged,
    Omit,
}

/// One runner's watch. The runner counts as present until this is dropped.
pub(crate) struct RunnerWatch {
    runner: RunnerName,
    /// A runner that gives no name may be one of release 0.1. It would ignore `run` and `limits`, and execute a
    /// container's command on the host as root. It cannot parse a name with an underscore.
    plain_tasks_only: bool,
    /// A netd-run before 0.4 would keep a task running when it is cut off, and start one outside its partner's
    /// namespaces.
    is_before_0_4: bool,
    /// A netd-run before 0.5 would start a task without the unnamed volumes that netd keeps for it.
    is_before_0_5: bool,
    /// The assignments in the last line.
    sent: Option<Assignments>,
    /// Its slots that another runner has not released yet.
    held_by_others: BTreeMap<EndpointId, RunnerName>,
    /// The gossip on which the last line was based. Set only while a change of it can start or stop a task.
    facts: Option<Arc<Facts>>,
    /// Whether a task waits until an endpoint with a wrong address is detached.
    awaits_detach: bool,
    /// Registers the runner as connected. `None` for a caller that may only read, which is no runner.
    presence: Option<RunnerGuard>,
}

impl RunnerWatch {
    pub(crate) fn new(runners: &Runners, name: Option<Name>, caller: &Caller, release: Option<Release>) -> RunnerWatch {
        let plain_tasks_only = name.is_none();
        let runner = name.filter(|name| name.as_str() != ServiceSpec::DEFAULT_RUNNER);
        RunnerWatch {
            presence: caller
                .may(CallerRole::Operate)
                .then(|| runners.register(runner.clone())),
            runner,
            plain_tasks_only,
            is_before_0_4: plain_tasks_only || release.is_some_and(|release| release < Release(0, 4)),
            is_before_0_5: plain_tasks_only || release.is_some_and(|release| release < Release(0, 5)),
            sent: None,
            held_by_others: BTreeMap::new(),
            facts: None,
            awaits_detach: false,
        }
    }

    pub(crate) fn has_sent(&self) -> bool {
        self.sent.is_some()
    }

    /// Returns the next line of the watch, or `None` if the runner's tasks are unchanged or not known yet.
    ///
    /// The line is recorded as sent. Outside a cluster, `member` is `None` and the list is empty.
    pub(crate) fn line(&mut self, member: Option<&ClusterMember>, assigned: &AssignmentWatch) -> Option<Vec<u8>> {
        self.held_by_others.clear();
        self.facts = None;
        self.awaits_detach = false;

        let intent = member.map(|member| member.intent());
        let current = match member.zip(intent.as_deref()) {
            // The intent is missing, or older than before the restart. That must not look like an empty assignment.
            Some((_, intent)) if !assigned.allows(intent) => return None,
            Some((member, intent)) => self.assignments(member, intent),
            None => Assignments {
                revision: 0,
                node: NodeId(0),
                tasks: Vec::new(),
            },
        };

        if self
            .sent
            .as_ref()
            .is_some_and(|sent| sent.tasks == current.tasks && sent.node == current.node)
        {
            return None;
        }

        if let Some(intent) = &intent {
            assigned.record_sent(intent);
        }
        serde_json::to_vec(self.sent.insert(current)).ok()
    }

    /// Waits until a withheld slot may be free.
    pub(crate) async fn released(&self, member: &ClusterMember) {
        tokio::select! {
            () = member.tasks().slot_released(&self.held_by_others) => {}
            () = self.facts_changed(member), if self.facts.is_some() => {}
            () = tokio::time::sleep(RECHECK_INTERVAL), if self.awaits_detach => {}
        }
    }

    async fn facts_changed(&self, member: &ClusterMember) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if self
                .facts
                .as_ref()
                .is_none_or(|known| !Arc::ptr_eq(known, &member.facts()))
            {
                return;
            }
        }
    }

    /// Returns whether a task belongs to this runner, and the runner is new enough for its specification.
    fn can_run(&self, name: &Name, spec: &ServiceSpec) -> bool {
        if spec.runner != self.runner {
            return false;
        }

        let has_newer_name = name.is_newer() || spec.networks.iter().any(Name::is_newer);
        let is_plain = !has_newer_name && spec.run.is_none() && spec.limits == Limits::default();
        if self.plain_tasks_only && !is_plain {
            return false;
        }

        let needs_0_4 = spec.fields.stop_when_cut_off_ms.is_some() || spec.fields.joins.services().next().is_some();
        !(self.is_before_0_4 && needs_0_4)
    }

    /// Lists the tasks that the runner should run, and notes what the withheld ones wait for.
    fn assignments(&mut self, member: &ClusterMember, intent: &Intent) -> Assignments {
        let mut tasks = Vec::new();
        let facts = member.facts();
        let mut moves = Moves::new(intent, &facts);
        let sent = self.sent.iter().flat_map(|sent| &sent.tasks);
        let sent: BTreeMap<&EndpointId, &Assignment> = sent.map(|task| (&task.id, task)).collect();
        let older_sharers = member.tasks().older_sharers(intent);
        let mut too_new = None;

        for (name, service, slot) in intent.tasks_on(member.me) {
            let (spec, _) = service.template(slot);
            if !self.can_run(name, spec) {
                continue;
            }

            let mut task = build_assignment(member.me, intent, name, service, slot);
            task.details.data_writer = data_writer::describe(intent, name, service, slot, &older_sharers);
            if self.is_before_0_5 && (task.details.keeps_unnamed_volumes || !task.details.unnamed_volumes.is_empty()) {
                too_new.get_or_insert(task.id);
                continue;
            }

            let last_sent = sent.get(&task.id).copied();
            let withheld = member
                .tasks()
                .withheld(intent, &mut moves, &task.id, last_sent.is_some());
            // Note what `released` must wait for.
            match withheld {
                Some(Withheld::Behind(_)) => self.facts = Some(facts.clone()),
                Some(Withheld::WrongAddress) => self.awaits_detach = true,
                _ => {}
            }

            match Disposition::of(withheld, spec) {
                Disposition::Assign => match member.tasks().slot_holder(&task.id) {
                    Some(holder) if holder != self.runner => {
                        self.held_by_others.insert(task.id, holder);
                    }
                    _ => tasks.push(task),
                },
                Disposition::Unchanged => tasks.extend(last_sent.cloned()),
                Disposition::Omit => {}
            }
        }

        if let Some(presence) = &self.presence {
            presence.set_withholding(too_new.map(|task| {
                format!(
                    "netd-run is older than 0.5, and would lose the unnamed volumes of {task}, so it gets no such task; \
                     hint: upgrade netd-run, and restart it"
                )
            }));
        }
        Assignments {
            revision: intent.revision,
            node: member.me,
            tasks,
        }
    }
}

impl Disposition {
    /// `withheld` is the node's reason not to run the task, if it has one.
    fn of(withheld: Option<Withheld>, spec: &ServiceSpec) -> Disposition {
        match withheld {
            None => Disposition::Assign,
            // The runner that saw the task end keeps the slot, and so its log. A changed assignment could start
            // the task again.
            Some(Withheld::Ended) if spec.job.is_none() => Disposition::Unchanged,
            Some(_) => Disposition::Omit,
        }
    }
}

/// Builds the assignment of one slot, with templates such as `{{.Task.Slot}}` expanded.
fn build_assignment(me: NodeId, intent: &Intent, name: &Name, service: &Service, slot: u32) -> Assignment {
    let (spec, generation) = service.template(slot);
    let task = TaskContext {
        intent,
        service: name,
        spec,
        slot,
        node: me,
        run: None,
    };
    let ids = task.ids().map(Box::new);

    let mut run = Box::new(spec.run().clone());
    for mount in &mut run.mounts {
        if ids.is_some() {
            for value in mount.labels.values_mut().chain(mount.driver_options.values_mut()) {
                *value = task.fill(value);
            }
            mount.target = task.fill(&mount.target);
        }
        mount.source = task.fill(&mount.source);
    }
    let address = intent.nodes.get(&me).and_then(|node| node.machine.address);
    for name in &spec.fields.gateway_hosts {
        run.hosts.entry(name.clone()).or_default().extend(address);
    }

    let mut details = build_details(&task);
    add_unnamed_volumes(&task, service, &mut details);

    Assignment {
        id: EndpointId::task(name, slot),
        service: name.clone(),
        slot,
        networks: spec.networks.clone(),
        docker_networks: spec
            .networks
            .iter()
            .filter_map(|name| docker_network(intent, spec, name))
            .chain(spec.fields.default_bridge.clone().map(DockerNetwork::default_bridge))
            .collect(),
        command: spec.command.clone(),
        env: expand_env(&spec.env, &task),
        published: spec.job.is_none().then(|| spec.publish.clone()),
        hostname: task.hostname(),
        // Monitoring, restart and stop settings are not part of the template: the newest ones apply.
        restart: cluster::job::restart_policy(&service.spec),
        constant_delay: service.spec.policies().restart_backoff == RestartBackoff::Constant,
        health: spec.health.clone(),
        docker_health: DockerHealth::of(spec).map(Box::new),
        // Only Docker's API and stack files set this field.
        swarm_containers: spec.follows_swarm(),
        history_limit: spec.follows_swarm().then_some(intent.settings.task_history_limit),
        stop_grace_ms: service.spec.stop_grace_ms,
        drain_timeout_ms: service.spec.drain_timeout_ms,
        generation,
        identity: format!("{}/{}", intent.cluster, service.index),
        labels: service.spec.labels.clone(),
        reserve: service.spec.placement.reserve,
        limits: spec.limits,
        run,
        ids,
        details: Box::new(details),
    }
}

/// Describes the network `name` if Docker provides it. Returns `None` for netd's own networks.
fn docker_network(intent: &Intent, spec: &ServiceSpec, name: &Name) -> Option<DockerNetwork> {
    Some(DockerNetwork {
        request: intent.fields.networks.get(name)?.docker_network.clone()?,
        id: intent.meta(&ObjectKey::Network(name.clone())).id,
        options: spec.fields.network_options.get(name).cloned().unwrap_or_default(),
    })
}

fn build_details(task: &TaskContext<'_>) -> TaskDetails {
    let fields = &task.spec.fields;
    let mut details = TaskDetails::default();
    let spelling = task.spec.spelling(task.service);
    details.spelling = (spelling != task.service.as_str()).then(|| spelling.to_owned());
    details.unset_env.clone_from(&fields.unset_env);
    details.gateway_hosts.clone_from(&fields.gateway_hosts);
    if !fields.bind_options.is_empty() {
        let options = task
            .spec
            .run()
            .mounts
            .iter()
            .map(|mount| fields.bind_options.get(&mount.target).copied());
        details.bind_options = options.map(Option::unwrap_or_default).collect();
    }

    details.network_options.clone_from(&fields.network_options);
    details
        .network_options
        .retain(|name, _| docker_network(task.intent, task.spec, name).is_none());

    details.invalid = task.check_settings().err().map(|e| e.message);
    details.host_access.clone_from(&fields.host_access);
    details.stop_when_cut_off_ms = fields.stop_when_cut_off_ms;
    details.slow_start = fields.slow_start;
    details.joins.clone_from(&fields.joins);
    details.tmpfs_owners.clone_from(&fields.tmpfs_owners);
    add_resources(task, &mut details);
    details
}

/// Says which unnamed volumes the task keeps. The newest policy applies, also to a task that an update has not
/// reached.
fn add_unnamed_volumes(task: &TaskContext<'_>, service: &Service, details: &mut TaskDetails) {
    // The additional task of a start-first update ends with the update, and so must its volumes.
    if volumes::is_surge(service, task.slot) || !volumes::can_keep_unnamed(task.spec) {
        return;
    }
    details.keeps_unnamed_volumes = volumes::keeps_unnamed(task.intent, &service.spec);
    if let Some(recorded) = volumes::unnamed_of_slot(task.intent, task.service, task.slot) {
        details.unnamed_volumes.clone_from(recorded);
    }
}

/// Adds the GPUs and other generic resources that the task reserves, with their names on this node.
fn add_resources(task: &TaskContext<'_>, details: &mut TaskDetails) {
    let fields = &task.spec.fields;
    let counts_gpus = fields.host_access.counted_gpus() > 0;
    if fields.generic_resources.is_empty() && !counts_gpus {
        return;
    }

    let engine =
        EngineDescription::of(&task.intent.record(&ObjectKey::Node(task.node)).annotations).unwrap_or_default();
    details.gpu_kind = counts_gpus.then(|| engine.gpu_kind().to_owned());
    for (kind, count) in engine.reserved_by(fields) {
        let GenericResource {
            count: available,
            mut names,
        } = engine.resources.get(kind).cloned().unwrap_or_default();
        if names.is_empty() && details.gpu_kind.as_deref() == Some(kind) {
            // GPUs without names go by their indexes.
            names.extend((0..available.min(u16::MAX.into())).map(|index| index.to_string()));
        }
        details
            .resources
            .insert(kind.to_owned(), GenericResource { count, names });
    }
}

/// Expands the templates in a task's environment, and leaves out netd's internal variable.
fn expand_env(env: &BTreeMap<String, String>, task: &TaskContext<'_>) -> BTreeMap<String, String> {
    env.iter()
        .filter(|(key, _)| *key != ServiceSpec::RULES)
        .map(|(key, value)| (key.clone(), task.fill(value)))
        .collect()
}

/// Records a runner's report of one task. The typed reason for its state comes in a header.
pub(crate) async fn task_status(
    State(daemon): State<ApiState>,
    path: Path<String>,
    headers: axum::http::HeaderMap,
    Body(mut status): Body<TaskStatus>,
) -> Result<Answer<Done>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    let reason = headers.get(TaskReason::HEADER).and_then(|value| value.to_str().ok());
    status.reason = reason.and_then(|word| serde_json::from_value(word.into()).ok());
    daemon.cluster()?.record_task_report(id, status)?;
    Ok(Answer(Done {}))
}

/// Records the problems that a runner has, apart from those of single tasks.
pub(crate) async fn runner_status(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(status): Body<RunnerStatus>,
) -> Result<Answer<Done>, Fail> {
    let name: Name = parse_segment(path)?;
    let runner = (name.as_str() != ServiceSpec::DEFAULT_RUNNER).then_some(name);
    daemon.runners.set_problems(&runner, &status.problems);
    Ok(Answer(Done {}))
}

/// Records a runner's description of this node's Docker engine.
pub(crate) async fn describe_engine(
    State(daemon): State<ApiState>,
    Body(engine): Body<EngineDescription>,
) -> Result<Answer<Done>, Fail> {
    let bytes = engine.to_annotation().len();
    let limit = EngineDescription::MAX_BYTES;
    if bytes > limit {
        let message =
            format!("the engine's labels, plug-ins, resources and devices have {bytes} bytes, more than {limit}");
        return Err(Fail::new(
            Code::Invalid,
            message,
            "use fewer or shorter labels in daemon.json",
        ));
    }

    daemon.runners.set_engine(engine);
    Ok(Answer(Done {}))
}
