//! Answers whether this node could start a service's tasks, before the leader accepts the service.
//!
//! netd sends the request to the runner's socket. The host is checked first (bind sources, and for a process
//! its working directory, user and limits), and then the image, if the service has one.

use std::path::Path;

use anyhow::ensure;
use model::{
    api::{CheckAnswer, CheckVerdict, TaskCheck},
    problem::Problem,
    spec::{MountKind, RunSpec},
};
use tokio::sync::Semaphore;

use crate::{
    container::{Engine, ImageCheck},
    process::{Processes, format_error},
};

/// Bounds the threads that a hung file system or user database can hold.
static THREADS: Semaphore = Semaphore::const_new(16);

/// The two back ends that can run a task, each of which knows its own requirements.
#[derive(Clone)]
pub(crate) struct TaskChecker {
    pub(crate) processes: Processes,
    pub(crate) engine: Engine,
}

impl TaskChecker {
    /// Checks `task`. The verdict is `Unknown` if this node cannot tell, for example while Docker is down.
    pub(crate) async fn check(self, task: TaskCheck) -> CheckAnswer {
        if task.engine_only {
            let unfit = self.engine.why_unusable().await;
            let verdict = unfit.map_or(CheckVerdict::Unknown, |why| CheckVerdict::Refused { why: why.into() });
            return verdict.into();
        }

        let permit = THREADS.acquire().await;
        let checked = netd_support::sync::spawn_blocking(move || {
            let _permit = permit;
            check_host(&self.processes, &task).map(|()| task)
        });
        match checked.await {
            Ok(Ok(task)) if task.run.image.is_some() && !task.skip_image => check_image(&self.engine, &task).await,
            Ok(Ok(_)) => CheckVerdict::Fits { image: None }.into(),
            Ok(Err(e)) => CheckVerdict::Refused {
                why: format_error(e.as_ref()),
            }
            .into(),
            Err(_) => CheckVerdict::Unknown.into(),
        }
    }
}

async fn check_image(engine: &Engine, task: &TaskCheck) -> CheckAnswer {
    let auth = task.registry_auth.as_ref().map(|auth| auth.0.as_slice());
    match engine
        .check(&task.run, &task.command, &task.env, auth, task.wants_platforms)
        .await
    {
        ImageCheck::Fits { pinned, platforms } => CheckAnswer {
            verdict: CheckVerdict::Fits { image: pinned },
            platforms,
        },
        ImageCheck::Refused(why) => CheckVerdict::Refused { why }.into(),
        ImageCheck::Unknown => CheckVerdict::Unknown.into(),
    }
}

/// Fails if this host lacks something that the task needs. Blocks on the file system and the user database.
fn check_host(processes: &Processes, task: &TaskCheck) -> anyhow::Result<()> {
    let binds = task.run.mounts.iter().filter(|mount| mount.kind == MountKind::Bind);
    // A template has its value only after placement.
    for source in binds.map(|mount| &mount.source).filter(|source| !source.contains("{{")) {
        std::fs::metadata(source).map_err(|e| {
            Problem::new(
                format!("cannot mount {source}: {e}"),
                "create it on the node, or use type=volume",
            )
        })?;
    }

    if task.run.image.is_some() {
        return Ok(());
    }
    check_workdir(&task.run)?;
    processes.check(task)
}

/// Fails if the working directory neither exists on the host nor could be supplied by a mount.
fn check_workdir(run: &RunSpec) -> anyhow::Result<()> {
    let Some(workdir) = run.workdir.as_deref().map(Path::new) else {
        return Ok(());
    };

    let mut targets: Vec<_> = run
        .mounts
        .iter()
        .map(|mount| Path::new(&mount.target).to_owned())
        .collect();
    for (base, files) in [("/run/secrets", &run.secrets), ("/", &run.configs)] {
        for file in files {
            targets.push(Path::new(base).join(file.target.as_ref().unwrap_or(&file.source)));
        }
    }
    let mounted = targets
        .iter()
        .any(|target| workdir.starts_with(target) || target.starts_with(workdir));

    ensure!(
        mounted || workdir.is_dir(),
        "the working directory {} does not exist; hint: create it on the node, or mount a volume there",
        workdir.display()
    );
    Ok(())
}
