//! Asks the nodes about a plan's images, binds, ports and volumes, before it stops or changes any service.
//!
//! Each write makes some of these checks again. By then, a removal or a `pre_start` may have stopped tasks.

use std::path::Path;

use cluster::files::Files;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use model::{
    ApiError, Code, Intent, Name, ServiceSpec,
    api::{NodeHealth, ResolveImages, TaskState},
    data_rules::{DataRules, FilesWait, release_command},
    data_sharing::{SHARE_LABEL, written_mounts},
    intent::Availability,
    register::CopyState,
    replica_files::{Expectation, ExpectedFiles},
    task_data::normalize_target,
};
use netd_deployments::{
    deploy::{Change, Plan, PlannedService, with_object_name},
    waits::not_converged,
};
use netd_util::shell::Word;

use super::observer::Snapshot;
use crate::{
    task_check,
    volumes::{check_new_volumes, early_entrances, file_waits, leader::Leader, stay_all},
};

/// A check may wait some seconds for a registry.
pub(super) const CONCURRENT_CHECKS: usize = 32;

pub(super) struct HostChecks<'a> {
    pub(super) leader: &'a Leader,
    pub(super) plan: &'a Plan,
    /// The secrets and configs, with those that the deployment creates.
    pub(super) files: &'a Files,
    /// The intent after the plan's trial.
    pub(super) after: &'a Intent,
    pub(super) resolve_images: ResolveImages,
}

impl HostChecks<'_> {
    /// Returns the refusals of ports that programs hold, which a dry run only reports.
    pub(super) async fn run(&self) -> Result<Vec<ApiError>, ApiError> {
        // This comes first, so that a node which returns meanwhile is asked about all services.
        for job in &self.plan.earlier_jobs {
            check_job_has_ended(self.leader, job)?;
        }
        let snapshot = Snapshot::take(self.leader);
        for service in self.plan.services.iter().filter(|service| !service.steps.is_empty()) {
            snapshot.check_can_stop(&service.name)?;
        }
        drop(snapshot);

        let mut checks = Vec::new();
        for service in &self.plan.services {
            if let Some(spec) = service.admitted.as_ref() {
                checks.push(self.check_service(service, spec).boxed());
            }
        }
        let held_ports: Vec<_> = stream::iter(checks).buffered(CONCURRENT_CHECKS).try_collect().await?;
        Ok(held_ports.into_iter().flatten().collect())
    }

    async fn check_service(&self, service: &PlannedService, spec: &ServiceSpec) -> Result<Option<ApiError>, ApiError> {
        let name = &service.name;
        let checked = async {
            self.check_data(service, spec).await?;
            self.check_task(service, name, spec, service.before.as_ref()).await
        };
        checked.await.map_err(with_object_name("service", name))?;

        for step in &service.steps {
            let checked = self.check_task(service, &step.name, &step.spec, None).await;
            checked.map_err(with_object_name("job", &step.name))?;
        }
        if service.follows_stop && spec.job.is_none() && spec.replicas > 0 && !self.plan.is_rollback() {
            self.check_can_start(service, spec).await?;
        }
        let held_port = self.check_ports(service, spec).await.err();
        Ok(held_port.map(with_object_name("service", name)))
    }

    async fn check_data(&self, service: &PlannedService, spec: &ServiceSpec) -> Result<(), ApiError> {
        let name = &service.name;
        let daemon = self.leader.daemon();
        if let Some(stored) = self.leader.intent().services.get(name) {
            // Its present tasks have ended before a `pre_start` runs, or a second stage opens its ports.
            if service.steps.is_empty() {
                let first = service.first_stage.as_ref().unwrap_or(spec);
                early_entrances::check_change(&self.leader.member, name, first)?;
            }
            stay_all::check_service(daemon, name, stored, spec).await?;
        }
        check_new_volumes(daemon, name, spec, service.before.as_ref()).await
    }

    /// Checks the image, the command and the binds of a service or of one of its steps.
    async fn check_task(
        &self,
        service: &PlannedService,
        name: &Name,
        spec: &ServiceSpec,
        before: Option<&ServiceSpec>,
    ) -> Result<(), ApiError> {
        let mut spec = spec.clone();
        let mut before = before.cloned().unwrap_or_default();
        // An earlier job may write the file that a later service mounts.
        let others = self.plan.services.iter().filter(|other| other.name != service.name);
        let earlier = others
            .filter(|_| !service.prerequisites.is_empty())
            .filter_map(PlannedService::spec);
        for written in earlier.flat_map(|other| written_mounts(other.run())) {
            for spec in [&mut spec, &mut before]
                .into_iter()
                .filter(|_| written.source.starts_with('/'))
            {
                let mounts = spec.run.iter_mut().flat_map(|run| &mut run.mounts);
                let below = mounts.filter(|mount| Path::new(&mount.source).starts_with(&written.source));
                below.for_each(|mount| "/".clone_into(&mut mount.source));
            }
        }

        let checks_binds = true;
        let Some(mut check) = task_check::plan_check(&self.leader.manager, name, &spec, &before, checks_binds)? else {
            return Ok(());
        };
        check.registry_auth = self.files.registry_auth(&spec)?;
        check.skip_image = match self.resolve_images {
            ResolveImages::Always => false,
            ResolveImages::Changed => spec.run().image == before.run().image,
            ResolveImages::Never => true,
        };
        self.leader.manager.check_task(name, &spec, check).await.map(drop)
    }

    /// Fails if a program holds a new port. The trial has found the conflicts between services.
    async fn check_ports(&self, service: &PlannedService, spec: &ServiceSpec) -> Result<(), ApiError> {
        let manager = &self.leader.manager;
        let mut spec = spec.clone();
        if manager
            .store
            .with(|state| state.check_ranges(&service.name, &spec))
            .is_err()
        {
            spec.port_ranges.clear();
        }
        let before = service.before.clone().unwrap_or_default();
        let Err(mut error) = manager.check_new_ports_free(&service.name, &spec, &before).await else {
            return Ok(());
        };

        // A task on the host's network holds its ports like any other program there.
        let mut on_host_network = self.removed().filter(|(_, before)| before.run().host_network);
        if let Some((holder, _)) = on_host_network.next() {
            let remedy = format!("\nif {holder} holds it, first: netctl service rm {}", Word(holder));
            error.hint.push_str(&remedy);
        }
        Err(error)
    }

    fn removed(&self) -> impl Iterator<Item = (&Name, &ServiceSpec)> {
        let removed = self
            .plan
            .services
            .iter()
            .filter(|service| service.change == Change::Remove);
        removed.filter_map(|service| Some((&service.name, service.before.as_ref()?)))
    }

    /// Fails if a service would only wait, once its old tasks or its predecessor have stopped.
    ///
    /// The rules for data protect the files in any case. This only spares the outage.
    async fn check_can_start(&self, service: &PlannedService, spec: &ServiceSpec) -> Result<(), ApiError> {
        let name = &service.name;
        if service.before.is_none() && !service.is_optional {
            self.check_nodes_of_predecessors(name, spec)?;
        }
        let has_tasks_to_lose = match &service.before {
            Some(before) => before.replicas > 0,
            None => self
                .removed()
                .any(|(_, before)| before.replicas > 0 && before.job.is_none()),
        };
        if !has_tasks_to_lose || !DataRules::of(self.after, spec).covers_all_data() {
            return Ok(());
        }

        let waits = file_waits::list(self.leader, self.after, name).await;
        let waits = waits.map_err(with_object_name("service", name))?;
        let mut waits = waits.iter().filter(|wait| !self.is_ended_by_plan(&wait.files));
        match &service.before {
            Some(_) => waits.next().map_or(Ok(()), |wait| {
                let outcome = format!("{name} would be stopped for its pre_start, and could not start again");
                Err(wait_error(&outcome, name, wait))
            }),
            None => {
                let of_removed = waits.find(|wait| self.removed().any(|(removed, _)| *removed == wait.files.service));
                of_removed.map_or(Ok(()), |wait| {
                    let outcome = format!(
                        "--prune would remove {}, but {name} could not start",
                        wait.files.service
                    );
                    Err(wait_error(&outcome, &wait.files.service, wait))
                })
            }
        }
    }

    /// Whether another service's rollout ends the wait for `files`. No rollout ends in the trial.
    fn is_ended_by_plan(&self, files: &ExpectedFiles) -> bool {
        let has_files = |spec: &ServiceSpec| {
            let mut written = written_mounts(spec.run());
            written.any(|mount| mount.source == files.source && normalize_target(&mount.target) == files.target)
        };
        self.plan
            .services
            .iter()
            .any(|other| match (files.kind, &other.change) {
                (_, Change::None) => false,
                (Expectation::Contested | Expectation::Served, _) => {
                    other.name == files.service && !other.spec().is_some_and(has_files)
                }
                // The old version gets the files in a major upgrade.
                _ => {
                    other.spec().is_some_and(|next| next.job.is_none() && has_files(next))
                        && !other.before.as_ref().is_some_and(has_files)
                }
            })
    }

    /// Fails if a new service takes over the files of a removed one, on a node that would not start its task.
    fn check_nodes_of_predecessors(&self, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
        let intent = self.leader.intent();
        let facts = self.leader.member.facts();
        let is_placed = |node| self.after.slots(name, node).is_some();
        let has_no_node = !self.after.nodes.keys().any(|node| is_placed(*node));
        let mounts = (1..=spec.replicas.min(model::data_rules::MAX_SLOTS))
            .flat_map(|slot| cluster::volumes::slot_mounts(&intent, name, spec, slot));

        for mount in mounts.filter(|mount| mount.writes) {
            let record = intent.register().volumes.get(&mount.source);
            for (id, copy) in record.into_iter().flat_map(|record| &record.copies) {
                let mut running = self
                    .removed()
                    .filter(|(_, before)| before.replicas > 0 && before.job.is_none());
                let former = running.find(|(former, _)| copy.users.contains_key(*former));
                let (Some((former, _)), Some(node), CopyState::Current) = (former, intent.nodes.get(id), copy.state)
                else {
                    continue;
                };
                let host = &node.hostname;
                let is_silent = matches!(facts.health.get(id), Some(NodeHealth::Down | NodeHealth::DaemonDown));
                let (cause, remedy) = match intent.fields.node(*id).outage {
                    _ if !has_no_node && !is_placed(*id) => continue,
                    _ if is_silent => ("which does not answer".to_owned(), format!("bring {host} back")),
                    Some(outage) => (format!("where {}", outage.cause()), outage.remedy().to_owned()),
                    None if node.availability != Availability::Active => (
                        "which takes no new tasks".to_owned(),
                        format!("netctl node activate {}", Word(host)),
                    ),
                    None => continue,
                };
                let mut error = ApiError::new(
                    Code::Conflict,
                    format!("--prune would remove {former}, but {name} would wait for {host}, {cause}"),
                    format!("{remedy}\nto go on without {former}: netctl service rm {former}"),
                );
                // A node that still serves may take tasks again in a moment.
                error.retryable = facts.health.get(id) != Some(&NodeHealth::Down);
                return Err(error);
            }
        }
        Ok(())
    }
}

/// `stopped` is the service whose tasks have the files now.
fn wait_error(outcome: &str, stopped: &Name, wait: &FilesWait) -> ApiError {
    let ExpectedFiles {
        service,
        target,
        source,
        hostname,
        ..
    } = &wait.files;
    let release = release_command(service, target, hostname, Some(source));
    let (cause, hint) = match (wait.files.kind, &wait.first_user) {
        (Expectation::Contested | Expectation::Served, _) => (
            format!("while {service} has {source} on {hostname}"),
            format!(
                "give each its own files\n\
                 if both may write there, add the label {SHARE_LABEL}=true\n\
                 only if the other is obsolete: netctl service rm {service}"
            ),
        ),
        (_, Some(user)) => (
            format!("in a directory of {user}, which may lack the files in {source} on {hostname}"),
            format!("mount {source} at {target}\nonly once those are copied or obsolete: {release}"),
        ),
        (_, None) => (
            format!("without the files in {source} on {hostname}"),
            format!(
                "mount {source} at {target}, or scale {stopped} to 0 and copy the files\n\
                 only if a pre_start copies them, or if it may start empty: {release}"
            ),
        ),
    };
    ApiError::new(Code::Conflict, format!("{outcome} {cause}"), hint)
}

/// Fails if the job of an earlier deployment may still run. It may be a migration, which must not be cut short.
pub(super) fn check_job_has_ended(leader: &Leader, name: &Name) -> Result<(), ApiError> {
    if let Some(host) = Snapshot::take(leader).find_silent_host(name) {
        return Err(not_converged(
            format!("the job {name} of an earlier deployment may still run on {host}, whose netd does not answer"),
            &format!(
                "start or unlock netd on {host}, and repeat the command\n\
                 to go on although the job may keep running there: netctl service rm {name}"
            ),
        ));
    }
    let tasks = leader.manager.tasks(name, &leader.member.facts());
    if tasks
        .iter()
        .any(|task| task.desired && (TaskState::Starting..=TaskState::Running).contains(&task.state))
    {
        return Err(not_converged(
            format!("the job {name} of an earlier deployment still runs"),
            &format!("repeat the command when it has ended, or end it: netctl service rm {name}"),
        ));
    }
    Ok(())
}
