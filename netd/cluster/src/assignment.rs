//! Builds the assignment of a slot from the intent.
//!
//! `crate::task_changes::changed_slots` must know every part of the intent that is read here.

use std::collections::BTreeMap;

use model::{
    EndpointId, Intent, Name, NodeId, ServiceSpec,
    api::{Assignment, DockerNetwork, EngineDescription, GenericResource, TaskDetails},
    data_rules::{DataRules, may_hold_update},
    intent::{ObjectKey, Service},
    replica_files::Expectation,
    spec::{DockerHealth, RestartBackoff},
};

use crate::{files::TaskContext, volumes};

/// A slot on the node whose assignments are built.
pub struct Slot<'a> {
    pub name: &'a Name,
    pub service: &'a Service,
    pub number: u32,
    /// Whether the node has its assignment already.
    pub is_assigned: bool,
}

/// Builds the assignment of one slot, with templates such as `{{.Task.Slot}}` expanded.
pub fn build_assignment(
    me: NodeId,
    intent: &Intent,
    slot: &Slot<'_>,
    older_sharers: &BTreeMap<Name, u32>,
) -> Assignment {
    let mut task = build_task(me, intent, slot, older_sharers);
    if may_hold_update(&task.details.expected_files)
        && let Some(service) = &volumes::before_mount_change(intent, slot.name, slot.number, me)
    {
        let mut former = build_task(me, intent, &Slot { service, ..*slot }, older_sharers);
        // It has run before, so it needs only the files that it had.
        former
            .details
            .expected_files
            .retain(|files| files.kind == Expectation::Mounted);
        task.details.former_task = Some(Box::new(former));
    }
    task
}

fn build_task(me: NodeId, intent: &Intent, slot: &Slot<'_>, older_sharers: &BTreeMap<Name, u32>) -> Assignment {
    let Slot {
        name,
        service,
        number: slot,
        ..
    } = *slot;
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
    for name in &spec.gateway_hosts {
        run.hosts.entry(name.clone()).or_default().extend(address);
    }

    let mut details = build_details(&task);
    add_unnamed_volumes(&task, service, &mut details);
    let moves = intent.fields.cluster.moves_after_failures.get(name);
    let last_move = moves.and_then(|moves| moves.get(&slot));
    details.earlier_attempts = last_move
        // The runner takes the count once. After the move, a reboot must not bring it back.
        .filter(|last| (last.generation, last.to) == (generation, me) && crate::moves::has_begun(intent, name, slot))
        .map_or(0, |last| last.attempts);
    details.expected_files = volumes::expected_files(intent, name, service, slot, me);
    // Whatever this service's own policy is, it may fill the new directory of one that stays with its data.
    details.records_origins = DataRules::can_hold_in_full(&intent.fields.cluster) && !run.mounts.is_empty();
    details.data_writer = volumes::describe_writer(intent, name, service, slot, older_sharers);

    Assignment {
        id: EndpointId::task(name, slot),
        service: name.clone(),
        slot,
        networks: spec.networks.clone(),
        docker_networks: spec
            .networks
            .iter()
            .filter_map(|name| docker_network(intent, spec, name))
            .chain(spec.default_bridge.clone().map(DockerNetwork::default_bridge))
            .collect(),
        command: spec.command.clone(),
        env: expand_env(&spec.env, &task),
        published: spec.job.is_none().then(|| spec.publish.clone()),
        hostname: task.hostname(),
        // Monitoring, restart and stop settings are not part of the template: the newest ones apply.
        restart: crate::job::restart_policy(&service.spec),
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
        options: spec.network_options.get(name).cloned().unwrap_or_default(),
    })
}

fn build_details(task: &TaskContext<'_>) -> TaskDetails {
    let mut details = TaskDetails::default();
    let spelling = task.spec.spelling(task.service);
    details.spelling = (spelling != task.service.as_str()).then(|| spelling.to_owned());
    details.unset_env.clone_from(&task.spec.unset_env);
    details.gateway_hosts.clone_from(&task.spec.gateway_hosts);
    if !task.spec.bind_options.is_empty() {
        let options = task
            .spec
            .run()
            .mounts
            .iter()
            .map(|mount| task.spec.bind_options.get(&mount.target).copied());
        details.bind_options = options.map(Option::unwrap_or_default).collect();
    }

    details.network_options.clone_from(&task.spec.network_options);
    details
        .network_options
        .retain(|name, _| docker_network(task.intent, task.spec, name).is_none());

    details.invalid = task.check_settings().err().map(|e| e.message);
    details.host_access.clone_from(&task.spec.host_access);
    details.stop_when_cut_off_ms = task.spec.stop_when_cut_off_ms;
    details.slow_start = task.spec.slow_start;
    details.joins.clone_from(&task.spec.joins);
    details.tmpfs_owners.clone_from(&task.spec.tmpfs_owners);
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
    let counts_gpus = task.spec.host_access.counted_gpus() > 0;
    if task.spec.generic_resources.is_empty() && !counts_gpus {
        return;
    }

    let engine =
        EngineDescription::of(&task.intent.record(&ObjectKey::Node(task.node)).annotations).unwrap_or_default();
    details.gpu_kind = counts_gpus.then(|| engine.gpu_kind().to_owned());
    for (kind, count) in engine.reserved_by(task.spec) {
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
