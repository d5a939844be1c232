//! Runs the steps of `pre_start` as jobs, before a service is created or its tasks are replaced.

use model::{
    ApiError, Code, Name,
    api::{EndingTask, ServiceInfo, TaskState},
};
use netd_swarm::service;
use serde_json::{Value, json};

use super::{
    plan::{PlannedService, image_in, name_in},
    report::about,
    scale,
};
use crate::{
    Run,
    commands::service::tasks_ended,
    context::{Context, WaitArgs},
    docker_credentials,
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
    /// Pins the image in `body` if the update would. A new digest makes the steps due, and they must run on it.
    pub(super) async fn run(&self, planned: &PlannedService<'_>, body: &mut Value, options: &service::Options) -> Run {
        let Some(first) = planned.hooks.first() else {
            return Ok(());
        };
        if options.resolve_image {
            let mut job = first.job(body);
            job["TaskTemplate"]["ContainerSpec"]["Image"] = image_in(body).into();
            let image = self.check(job).await.map_err(about("service", &planned.name))?;
            body["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
        }
        let (name, spec) = service::dry_run(&self.cx.client, body).await?;
        if !planned.starts_anew_with(&spec) {
            return Ok(());
        }
        let jobs = Vec::from_iter(planned.hooks.iter().map(|hook| hook.job(body)));
        if planned.stored.is_some() && spec.job.is_none() {
            for job in &jobs {
                self.check(job.clone()).await.map_err(about("job", name_in(job)))?;
            }
            scale::to(self.cx, self.wait, &name, 0).await?;
        }
        self.check_stopped(&name).await?;
        for job in &jobs {
            self.complete(job).await.map_err(|mut e| {
                e.message = format!(
                    "service {name} does not run, since its pre_start has not succeeded: {}",
                    e.message
                );
                e
            })?;
        }
        Ok(())
    }

    /// Returns the pinned image. netd checks and pins one only for a service, so this makes one without tasks.
    async fn check(&self, mut job: Value) -> Result<Option<String>, ApiError> {
        job["Mode"] = json!({"Replicated": {"Replicas": 0}});
        let info = self.create(&job).await?;
        self.remove(&info).await?;
        Ok(info.service.spec.run().image.clone())
    }

    /// A step must not meet the old tasks on their data.
    async fn check_stopped(&self, name: &Name) -> Run {
        let ending: Vec<EndingTask> = self.cx.client.get(&format!("/v1/services/{name}/ending")).await?;
        ending.first().map_or(Ok(()), |task| {
            let message = format!(
                "{} may still run on {}, so pre_start has not begun",
                task.id, task.hostname
            );
            Err(wait::not_converged(message, "deploy again when that node answers"))
        })
    }

    /// A job that fails stays, with its logs.
    async fn complete(&self, job: &Value) -> Run {
        let info = self.create(job).await?;
        if self.cx.out.format != Format::Name {
            stderr(&format!("waiting until {} has completed\n", info.name));
        }
        let ended = wait::service_ready(self.cx, self.wait, &info.name, &mut silent()).await;
        ended.map_err(|e| wait::not_converged(e.message, &e.hint))?;
        self.remove(&info).await
    }

    async fn create(&self, job: &Value) -> Result<ServiceInfo, ApiError> {
        let (netd, path) = (&self.cx.client, format!("/v1/services/{}", name_in(job).to_lowercase()));
        match netd.get::<ServiceInfo>(&path).await {
            Err(e) if e.code == Code::NotFound => {}
            earlier => self.remove_earlier(&earlier?).await?,
        }
        let mut options = service::Options {
            resolve_image: self.resolve_images,
            ..Default::default()
        };
        if self.with_registry_auth {
            options.registry_auth = docker_credentials::registry_auth(image_in(job))?;
        }
        service::apply(netd, job, &options).await?;
        netd.get(&path).await
    }

    /// An earlier deployment may have given up waiting for a migration, which must not be cut short.
    pub(super) async fn remove_earlier(&self, info: &ServiceInfo) -> Run {
        let name = &info.name;
        let (_, tasks) = wait::read_service_and_tasks(self.cx, name).await?;
        if tasks.iter().any(|task| task.state == TaskState::Running) {
            let hint = format!("deploy again when it has ended, or end it: netctl service rm {name}");
            return Err(wait::not_converged(
                format!("the job {name} of an earlier deployment still runs"),
                &hint,
            ));
        }
        self.remove(info).await
    }

    async fn remove(&self, info: &ServiceInfo) -> Run {
        service::remove(&self.cx.client, info).await?;
        tasks_ended(self.cx, &info.name, self.wait, &mut silent()).await
    }
}

/// Several services wait at once, and their lines of progress would overwrite each other.
fn silent() -> Progress {
    Progress::new(Output::new(Format::Name))
}
