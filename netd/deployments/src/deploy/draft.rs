//! Turns the request for a stack into a plan, which the leader has yet to try on a copy of its state.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Intent, Name, PRE_START_LABEL, ServiceSpec,
    api::{ObjectChange, PolicyModes, PreStartStep, ServiceView, StackService, StackSpec, TaskState, TaskView},
    data_sharing::{Relation, has_share_label, source_of, written_mounts, written_sources},
    egress,
    handover::{self, Deployment, is_nested},
    intent::ObjectKey,
    is_pre_start_job,
    spec::{Condition, Mode, Mount, MountKind, PolicyMode},
    task_data::{SLOT_TEMPLATE, mount_at, slot_in_derived_name},
};
use netd_util::shell::Word;

use super::{
    Change, Plan, PlannedService, is_of_stack, lost_routes,
    order::{self, Candidate},
    with_object_name,
};
use crate::{
    conflicts,
    guards::{
        labels::apply_narrowing_labels,
        released::{INHERITED_GUARDS, mention_inheritance},
        renames::inherit_guards,
    },
    waits::Required,
};

/// Holds the number of the deployment that has last run a job. A job runs again whenever its specification changes.
const RUN_ANNOTATION: &str = "netd.deployment";

/// What a plan needs to know beside the request.
pub struct Surroundings<'a> {
    pub stack: &'a str,
    pub intent: &'a Intent,
    /// The deployment's number.
    pub id: u64,
    /// The services of a Compose project whose tasks have ended. As `docker compose up` does, the deployment starts them.
    pub ended: BTreeMap<Name, Ended>,
    /// The services whose replicas all wait for a dead node, and stay there. They start no task now.
    pub stranded: BTreeSet<Name>,
    /// Gives a new service the guards that it would inherit from a predecessor.
    pub inherit_guards: &'a dyn Fn(&Name, &mut ServiceSpec),
}

/// The tasks of a service that have ended for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    All,
    /// This many replicas still run.
    AllBut(u32),
}

impl Ended {
    pub fn find(view: &ServiceView, tasks: &[TaskView]) -> Option<Ended> {
        let spec = &view.service.spec;
        if !tasks.is_empty() && tasks.iter().all(|task| !task.desired || task.state.is_end()) {
            return Some(Ended::All);
        }
        let never_restarts = spec.restart.condition == Condition::None;
        let is_given_up =
            |task: &&TaskView| task.desired && task.state == TaskState::Failed && (task.exhausted || never_restarts);
        let ended = view.complete + tasks.iter().filter(is_given_up).count() as u32;
        (ended > 0).then(|| Ended::AllBut(spec.replicas.saturating_sub(ended)))
    }
}

/// Plans the deployment of `request`, whose specifications have their final images, files and placement.
/// Returns notes for the user too.
pub fn draft(request: &StackSpec, around: &Surroundings<'_>) -> Result<(Plan, Vec<String>), ApiError> {
    let mut drafter = Drafter {
        request,
        around,
        notes: Vec::new(),
    };
    let mut plan = Plan {
        stack: around.stack.to_owned(),
        record: Some(around.id),
        is_partial: !request.only.is_empty(),
        ..Plan::default()
    };
    drafter.plan_networks(&mut plan)?;

    let mut services = Vec::new();
    for (name, service) in &around.intent.services {
        let labels = &service.spec.labels;
        if !is_of_stack(labels, around.stack) || request.services.contains_key(name) {
            continue;
        }
        if is_pre_start_job(labels) {
            let mut selected = request.services.iter().filter(|(name, _)| request.selects(name));
            if !plan.is_partial || selected.any(|(_, service)| service.pre_start.iter().any(|step| step.name == *name))
            {
                plan.earlier_jobs.push(name.clone());
            }
        } else if request.prune {
            services.push(drafter.plan_removal(name));
        }
    }

    let pruned = Vec::from_iter(services.iter().map(|service| service.planned.name.clone()));
    let relations = drafter.describe_relations(&pruned);
    for (name, service) in &request.services {
        if request.selects(name) {
            services.push(drafter.plan_service(name, service, &relations)?);
        } else if around.intent.services.contains_key(name) {
            services.push(drafter.candidate(name, Change::None));
        }
    }

    // No order helps if the result has a conflict, such as gateways in a circle. So report that in preference.
    let written = services
        .iter()
        .filter_map(|service| Some((&service.planned.name, service.next.as_ref()?)));
    let written = Vec::from_iter(written);
    let inheritance = written.iter().find_map(|(name, spec)| {
        let guards = spec
            .annotations
            .get(INHERITED_GUARDS)
            .filter(|_| drafter.stored(name).is_none())?;
        Some(format!("{name} inherits {guards}"))
    });
    conflicts::check_result(around.intent, &written, &Vec::from_iter(&pruned))
        .map_err(|refusal| mention_inheritance(refusal, inheritance.as_deref()))?;
    drafter
        .notes
        .extend(lost_routes::list(around.intent, &pruned, &written));

    plan.services = order::arrange(services)?;
    drafter.plan_restarts(&mut plan.services);
    Ok((plan, drafter.notes))
}

/// Gives `spec` what earlier deployments have given to `stored`. Its client may never have read the service.
fn keep_protections(spec: &mut ServiceSpec, stored: &ServiceSpec, is_derived: bool) -> Result<(), ApiError> {
    if !is_derived {
        // The write applies only the labels that have changed.
        apply_narrowing_labels(spec, &ServiceSpec::default())?;
    }
    if stored.annotations.contains_key(INHERITED_GUARDS) && !spec.annotations.contains_key(INHERITED_GUARDS) {
        inherit_guards(stored, spec);
    }

    let relations = [Relation::Replaces, Relation::SharesWith].map(Relation::annotation);
    for key in relations.into_iter().chain([handover::ANNOTATION, INHERITED_GUARDS]) {
        spec.annotations
            .extend(stored.annotations.get(key).map(|value| (key.to_owned(), value.clone())));
    }
    Ok(())
}

struct Drafter<'a> {
    request: &'a StackSpec,
    around: &'a Surroundings<'a>,
    notes: Vec<String>,
}

impl Drafter<'_> {
    fn stored(&self, name: &Name) -> Option<&ServiceSpec> {
        self.around.intent.services.get(name).map(|service| &service.spec)
    }

    fn name_taken_error(&self, kind: &str, name: &Name) -> ApiError {
        let message = format!(
            "{kind} {name} already exists, and is not part of stack {}",
            self.around.stack
        );
        ApiError::new(Code::Conflict, message, format!("netctl {kind} inspect {name}"))
    }

    fn plan_networks(&mut self, plan: &mut Plan) -> Result<(), ApiError> {
        let intent = self.around.intent;
        let selected = self
            .request
            .services
            .iter()
            .filter(|(name, _)| self.request.selects(name));
        let used = BTreeSet::from_iter(selected.flat_map(|(_, service)| &service.spec.networks));

        for (name, spec) in &self.request.networks {
            if plan.is_partial && !used.contains(name) {
                continue;
            }
            let Some(network) = intent.networks.get(name).filter(|_| !intent.fields.is_removed(name)) else {
                plan.networks.insert(name.clone(), spec.clone());
                continue;
            };
            if !is_of_stack(
                &intent.record(&ObjectKey::Network(name.clone())).labels,
                self.around.stack,
            ) {
                return Err(self.name_taken_error("network", name));
            }
            if network.internal != spec.internal {
                self.notes.push(format!(
                    "network {name} keeps internal: {}; to change that, remove the stack first",
                    network.internal
                ));
            }

            let wanted = policy::labels::of_network(&spec.labels).map_err(with_object_name("network", name))?;
            let current = intent.fields.network(name);
            let modes = PolicyModes {
                policy_in: self.tighten(name, "in", current.policy_in, wanted.policy_in),
                policy_out: self.tighten(name, "out", current.policy_out, wanted.policy_out),
            };
            if modes != PolicyModes::default() && plan.is_partial {
                // A stricter mode would cut off the other services, whose labels have their rules.
                let note = format!("the network {name} keeps its mode of policy until the whole file is deployed");
                self.notes.push(note);
            } else if modes != PolicyModes::default() {
                plan.modes.insert(name.clone(), modes);
            }
        }
        Ok(())
    }

    /// Returns the `wanted` mode if it is stricter. A file may be older than an operator's command, so it opens nothing.
    fn tighten(
        &mut self,
        network: &Name,
        direction: &str,
        current: Option<PolicyMode>,
        wanted: Option<PolicyMode>,
    ) -> Option<PolicyMode> {
        let current = current.unwrap_or(PolicyMode::Off);
        if wanted? < current {
            self.notes.push(format!(
                "network {network} keeps policy-{direction} {current}, since a deployment opens no network"
            ));
        }
        wanted.filter(|mode| *mode > current)
    }

    fn candidate(&self, name: &Name, change: Change) -> Candidate {
        let stored = self.around.intent.services.get(name);
        Candidate {
            planned: PlannedService {
                change,
                ..PlannedService::untouched(name, self.around.intent)
            },
            next: None,
            ports: stored.map_or(Vec::new(), |stored| stored.published().places().collect()),
            depends_on: BTreeMap::new(),
        }
    }

    fn plan_removal(&self, name: &Name) -> Candidate {
        let mut service = self.candidate(name, Change::Remove);
        service.planned.summary = Some(ObjectChange::new("service", name, "removed"));
        service
    }

    /// Describes how the services relate to the stack's others, for the annotations of [`model::handover`].
    fn describe_relations(&self, pruned: &[Name]) -> Deployment {
        let request = self.request;
        let selected = request.services.iter().filter(|(name, _)| request.selects(name));
        let mut relations = Deployment {
            in_file: BTreeMap::from_iter(selected.map(|(name, service)| (name.clone(), service.spec.clone()))),
            ..Deployment::default()
        };

        for (name, service) in self
            .around
            .intent
            .services
            .iter()
            .filter(|(name, _)| !pruned.contains(name))
        {
            // A partial deployment neither marks nor confirms the other services.
            if is_of_stack(&service.spec.labels, self.around.stack) && request.selects(name) {
                relations.siblings.insert(name.clone(), service.clone());
            }
            if request.share_data {
                relations.may_share.insert(name.clone(), service.spec.clone());
            }
        }
        if request.share_data {
            relations.may_share.extend(relations.in_file.clone());
        }
        relations
    }

    fn plan_service(
        &mut self,
        name: &Name,
        service: &StackService,
        relations: &Deployment,
    ) -> Result<Candidate, ApiError> {
        let Surroundings { intent, stack, .. } = *self.around;
        let stored = self.stored(name);
        if stored.is_some_and(|stored| !is_of_stack(&stored.labels, stack)) {
            return Err(self.name_taken_error("service", name));
        }
        for (other, dependency) in &service.depends_on {
            let is_left_out = self.request.services.contains_key(other) && !self.request.selects(other);
            if is_left_out && !dependency.optional && self.stored(other).is_none() {
                let message = format!("service {name} depends on {other}, which is not deployed");
                return Err(ApiError::new(
                    Code::NotFound,
                    message,
                    format!("add --only {}", Word(other)),
                ));
            }
        }

        let mut spec = service.spec.clone();
        if let Some(stored) = stored {
            keep_protections(&mut spec, stored, service.seen.is_some()).map_err(with_object_name("service", name))?;
        }
        relations.annotate(name, &mut spec, stored);
        if spec.job.is_some() {
            spec.annotations
                .insert(RUN_ANNOTATION.to_owned(), self.around.id.to_string());
        }

        let mut next = spec.clone();
        let exists = |other: &Name| self.request.services.contains_key(other) || intent.services.contains_key(other);
        conflicts::complete_spec(&mut next, stored, exists).map_err(with_object_name("service", name))?;
        if stored.is_none() {
            (self.around.inherit_guards)(name, &mut next);
        }
        let steps = service
            .pre_start
            .iter()
            .map(|step| self.complete_step(name, &next, step));
        let steps = steps.collect::<Result<_, _>>()?;
        self.check_handovers(name, &spec, relations)?;

        let mut candidate = self.candidate(name, Change::Store(Box::new(spec)));
        candidate.planned.summary = Some(ObjectChange::new("service", name, "created"));
        candidate.planned.required = Some(Required::for_change(candidate.planned.before.as_ref(), &next));
        candidate.planned.steps = steps;
        candidate.next = Some(next);
        // Its dependency may be a job on the same dead node.
        if !self.around.stranded.contains(name) {
            candidate.depends_on.clone_from(&service.depends_on);
        }
        Ok(candidate)
    }

    /// Gives the job of a step the node, the way out and the files of its service's first replica.
    fn complete_step(&self, name: &Name, service: &ServiceSpec, step: &PreStartStep) -> Result<PreStartStep, ApiError> {
        let is_other_service = self
            .stored(&step.name)
            .is_some_and(|stored| !is_pre_start_job(&stored.labels) || !is_of_stack(&stored.labels, self.around.stack));
        if is_other_service || self.request.services.contains_key(&step.name) {
            let message = format!("pre_start of {name} needs the name {}, which a service has", step.name);
            return Err(ApiError::new(Code::Conflict, message, "rename one of the two services"));
        }

        let mut job = step.spec.clone();
        job.job.get_or_insert_default();
        job.labels.insert(PRE_START_LABEL.to_owned(), "job".to_owned());
        job.placement.constraints.clone_from(&service.placement.constraints);
        job.swarm_placement |= service.swarm_placement;
        job.bind_options.clone_from(&service.bind_options);
        if let Some(way_out) = &service.egress {
            // A job must not leave under another address than its service.
            job.labels.insert(egress::LABEL.to_owned(), way_out.to_string());
            job.egress = Some(way_out.clone());
        }

        let mut mounts = service.run().mounts.clone();
        for mount in &mut mounts {
            mount.source = mount.source.replace(SLOT_TEMPLATE, "1");
        }
        let kept = self.around.intent.fields.cluster.unnamed_volumes.get(name);
        for (target, volume) in kept.and_then(|slots| slots.get(&1)).into_iter().flatten() {
            if mount_at(&mounts, target).map_or(volume.of_image, |mount| mount.source.is_empty()) {
                mounts.retain(|mount| mount_at(std::slice::from_ref(mount), target).is_none());
                mounts.push(Mount {
                    kind: MountKind::Volume,
                    source: volume.name.clone(),
                    target: target.clone(),
                    ..Mount::default()
                });
            }
        }
        job.run_mut().mounts = mounts;

        let name = step.name.clone();
        Ok(PreStartStep { name, spec: job })
    }

    /// Tells of the services that stay as they are, and whose files `spec` comes to. Fails if no node would wait for
    /// one of them, because a partial deployment leaves it out.
    fn check_handovers(&mut self, name: &Name, spec: &ServiceSpec, relations: &Deployment) -> Result<(), ApiError> {
        let before = self.stored(name).map(|stored| written_sources(stored.run()));
        let gained = &written_sources(spec.run()) - &before.unwrap_or_default();
        let may_wait = |spec: &ServiceSpec| spec.job.is_none() && !has_share_label(spec);
        if gained.is_empty() || !may_wait(spec) {
            return Ok(());
        }
        let is_partial = !self.request.only.is_empty();

        for (other, service) in &self.around.intent.services {
            let is_sibling = is_of_stack(&service.spec.labels, self.around.stack) && may_wait(&service.spec);
            if !is_sibling || relations.in_file.contains_key(other) || self.request.prune {
                continue;
            }
            let in_file = self.request.services.get(other).map(|service| service.spec.run());
            let given_up = written_mounts(service.spec.run()).find(|mount| {
                let is_kept = in_file.is_some_and(|run| written_mounts(run).any(|next| next.source == mount.source));
                !is_kept && gained.iter().any(|source| is_nested(source, &source_of(mount)))
            });
            let kept_volume = gained
                .iter()
                .find(|source| in_file.is_none() && slot_in_derived_name(other, source).is_some());
            let source = given_up.map(|mount| &mount.source).or(kept_volume);

            if let Some(source) = source.filter(|_| is_partial && !self.request.share_data) {
                let message = format!(
                    "the file hands {source} from {other} to {name}, but --only would leave {other} writing there"
                );
                let hint =
                    "deploy the whole file, with --prune after a rename\nif both may write there, add --share-data";
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
            let outcome = match Relation::Replaces.read(spec).contains(other) {
                false if source.is_none() || is_partial => continue,
                _ if self.request.share_data => {
                    format!("--share-data lets {name} write to the same data beside it, which can destroy the data")
                }
                true => format!("{name} does not start while {other} runs on the same data"),
                false => format!("with the policy stay, {name} does not start while {other} writes to the same data"),
            };
            self.notes.push(format!(
                "{other} has left the file, and {outcome}; if you have renamed the service, add --prune"
            ));
        }
        Ok(())
    }

    /// Decides which of the sorted `services` get new tasks, and so run their `pre_start`.
    fn plan_restarts(&mut self, services: &mut [PlannedService]) {
        let prunes = services.iter().any(|service| service.change == Change::Remove);
        let mut is_required = BTreeMap::<Name, bool>::new();
        for (_, service) in self
            .request
            .services
            .iter()
            .filter(|(name, _)| self.request.selects(name))
        {
            for (other, dependency) in &service.depends_on {
                *is_required.entry(other.clone()).or_default() |= !dependency.optional;
            }
        }

        let mut replaced = BTreeSet::new();
        for service in services {
            let name = &service.name;
            let Change::Store(spec) = &mut service.change else {
                continue;
            };
            service.is_optional = is_required.get(name) == Some(&false);

            let mut starts_anew = true;
            if let Some((before, stored)) = service.before.as_ref().zip(self.stored(name)) {
                // A client asks for new tasks by another value than the stored one.
                if spec.env.get(ServiceSpec::RESTART) == stored.env.get(ServiceSpec::RESTART) {
                    spec.env.remove(ServiceSpec::RESTART);
                }
                let ended = self.around.ended.get(name).copied();
                let mut dependencies = self.request.services[name].depends_on.iter();
                let follows_restart = dependencies.any(|(other, how)| how.restart && replaced.contains(other));
                let has_other_steps =
                    !service.steps.is_empty() && spec.labels.get(PRE_START_LABEL) != before.labels.get(PRE_START_LABEL);
                if ended == Some(Ended::All) || follows_restart || has_other_steps {
                    spec.env
                        .insert(ServiceSpec::RESTART.to_owned(), self.around.id.to_string());
                }

                let is_replaced = before.replaces(spec);
                replaced.extend((is_replaced && spec.job.is_none()).then(|| name.clone()));
                starts_anew = is_replaced || before.replicas == 0;
                match ended {
                    // A global service cannot be scaled, so single tasks cannot start again.
                    Some(Ended::AllBut(_)) if !is_replaced && spec.mode == Mode::Global => self.notes.push(format!(
                        "some tasks of {name} have ended; to replace all: netctl service restart {name}"
                    )),
                    Some(Ended::AllBut(living)) if !is_replaced => service.living = Some(living),
                    _ => {}
                }
            }

            if !starts_anew || spec.replicas == 0 {
                service.steps.clear();
            }
            service.follows_stop = !service.steps.is_empty() || (service.before.is_none() && prunes);
        }
    }
}
