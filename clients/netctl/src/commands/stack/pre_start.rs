//! Runs the steps of a Compose service's `pre_start`, such as a database migration.
//!
//! They are due when the service is created or its tasks are replaced. The old tasks stop first. Each step
//! (*hook*) then runs as a job: a temporary service whose task must succeed.

use model::{
    ApiError, Code, Name,
    api::{ServiceInfo, TaskState},
};
use netd_swarm::service;
use serde_json::{Value, json};

use super::{
    plan::{PlannedService, image_of, name_of},
    report::with_object_name,
    scale,
};
use crate::{
    CommandResult,
    commands::service::wait_for_tasks_to_end,
    context::{Context, WaitArgs},
    docker_credentials, interrupt,
    output::{Format, Output, stderr},
    progress::Progress,
    wait,
};

pub(super) struct PreStart<'a> {
    pub(super) cx: &'a Context,
    pub(super) wait: &'a WaitArgs,
    pub(super) resolve_images: bool,
    pub(super) with_registry_auth: bool,
}

impl PreStart<'_> {
    /// Runs the service's steps if they are due. `body` is the spec, in Swarm's JSON, that the caller writes
    /// next.
    ///
    /// If that update would pin the image to a digest, this pins it in `body` beforehand: a new digest makes
    /// the steps due, and they must run on it.
    pub(super) async fn run(
        &self,
        planned: &PlannedService<'_>,
        body: &mut Value,
        options: &service::Options,
    ) -> CommandResult {
        let Some(first) = planned.hooks.first() else {
            return Ok(());
        };
        if planned.spec().replicas == 0 {
            return Ok(());
        }

        if options.resolve_image {
            let mut job = first.job(body);
            // A step may have an image of its own. This job serves only to pin the service's image.
            job["TaskTemplate"]["ContainerSpec"]["Image"] = image_of(body).into();
            let image = self
                .create_and_remove_job(job)
                .await
                .map_err(with_object_name("service", &planned.name))?;
            body["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
        }

        let (name, spec) = service::dry_run(&self.cx.client, body).await?;
        if !planned.starts_anew_with(&spec) {
            return Ok(());
        }

        let jobs = planned.jobs(body, &spec);
        let has_replicas_to_stop = planned.stored.is_some() && spec.job.is_none();
        if has_replicas_to_stop {
            // Find invalid jobs while the old tasks still run.
            for job in &jobs {
                self.create_and_remove_job(job.clone())
                    .await
                    .map_err(with_object_name("job", name_of(job)))?;
            }
            wait::until_service_can_stop(self.cx, self.wait, &name).await?;
            interrupt::check()?;
            scale::set_replicas(self.cx, self.wait, &name, 0, options.deployment_id).await?;
        }
        wait::check_tasks_ended(self.cx, &name, &spec).await?;

        for job in &jobs {
            self.run_to_completion(job).await.map_err(|mut e| {
                e.message = format!(
                    "service {name} does not run, since its pre_start has not succeeded: {}",
                    e.message
                );
                e
            })?;
        }
        Ok(())
    }

    /// Has netd validate a job, and returns its image with the digest.
    ///
    /// netd checks and pins an image only for a stored service, so this briefly creates one without tasks.
    async fn create_and_remove_job(&self, mut job: Value) -> Result<Option<String>, ApiError> {
        // It must remain a job. After a rename it can be the stack's only service, and the removal of the last lasting
        // service would end the stack's record for a rollback.
        job["Mode"] = json!({"ReplicatedJob": {"TotalCompletions": 0}});
        let info = self.create_job(&job).await?;
        self.remove(&info).await?;
        Ok(info.service.spec.run().image.clone())
    }

    /// Runs a job, and removes it once it has succeeded. A job that fails stays, with its logs.
    async fn run_to_completion(&self, job: &Value) -> CommandResult {
        let info = self.create_job(job).await?;
        if self.cx.out.format != Format::Name {
            stderr(&format!("waiting until {} has completed\n", info.name));
        }
        let ended = wait::service_ready(
            self.cx,
            self.wait,
            &info.name,
            wait::Required::All,
            &mut silent_progress(),
        )
        .await;
        ended.map_err(|e| wait::not_converged(e.message, &e.hint))?;
        self.remove(&info).await
    }

    /// Creates a job, after removing an earlier one of its name.
    async fn create_job(&self, job: &Value) -> Result<ServiceInfo, ApiError> {
        let netd = &self.cx.client;
        let path = format!("/v1/services/{}", name_of(job).to_lowercase());
        match netd.get::<ServiceInfo>(&path).await {
            Err(e) if e.code == Code::NotFound => {}
            earlier => self.remove_earlier(&earlier?).await?,
        }

        service::apply(netd, job, &self.options_for(job)?).await?;
        netd.get(&path).await
    }

    pub(super) fn options_for(&self, job: &Value) -> Result<service::Options, ApiError> {
        let mut options = service::Options {
            resolve_image: self.resolve_images,
            ..Default::default()
        };
        if self.with_registry_auth {
            options.registry_auth = docker_credentials::registry_auth(image_of(job))?;
        }
        Ok(options)
    }

    /// Removes a job that an earlier deployment has left. Fails if it still runs.
    pub(super) async fn remove_earlier(&self, info: &ServiceInfo) -> CommandResult {
        check_ended(self.cx, &info.name).await?;
        self.remove(info).await
    }

    async fn remove(&self, info: &ServiceInfo) -> CommandResult {
        service::remove(&self.cx.client, info).await?;
        wait_for_tasks_to_end(self.cx, &info.name, self.wait, &mut silent_progress()).await
    }
}

/// Why the job of a step does not count as ended.
pub(super) enum UnfinishedRun {
    Running,
    /// It may run on this host, whose netd does not answer.
    Unobserved {
        host: String,
    },
}

pub(super) async fn find_unfinished_run(cx: &Context, job: &Name) -> Result<Option<UnfinishedRun>, ApiError> {
    if let Some(host) = wait::find_stale_host(cx, job).await? {
        return Ok(Some(UnfinishedRun::Unobserved { host }));
    }

    let (_, tasks) = wait::read_service_and_tasks(cx, job).await?;
    let is_running = tasks.iter().any(|task| task.state == TaskState::Running);
    Ok(is_running.then_some(UnfinishedRun::Running))
}

/// Fails if the job of an earlier deployment still runs, or may run on a node whose netd does not answer. That
/// deployment may have given up waiting for a migration, which must not be cut short.
pub(super) async fn check_ended(cx: &Context, name: &Name) -> CommandResult {
    match find_unfinished_run(cx, name).await? {
        None => Ok(()),
        Some(UnfinishedRun::Running) => Err(wait::not_converged(
            format!("the job {name} of an earlier deployment still runs"),
            &format!("repeat the command when it has ended, or end it: netctl service rm {name}"),
        )),
        Some(UnfinishedRun::Unobserved { host }) => Err(wait::not_converged(
            format!("the job {name} of an earlier deployment may still run on {host}, whose netd does not answer"),
            &format!(
                "start or unlock netd on {host}, and repeat the command\n\
                 to go on although the job may keep running there: netctl service rm {name}"
            ),
        )),
    }
}

/// Shows nothing, because several services wait at once and their lines would overwrite each other.
fn silent_progress() -> Progress {
    Progress::new(Output::new(Format::Name))
}

#[cfg(test)]
mod tests {
    use netd_compose::Hook;

    /// The converter does not depend on the model, so each has these words of its own.
    #[test]
    fn the_model_recognises_the_label_that_the_converter_gives_a_step() {
        let labels = [(Hook::LABEL.to_owned(), Hook::JOB.to_owned())];
        assert!(model::is_pre_start_job(&labels.into()));
    }
}
