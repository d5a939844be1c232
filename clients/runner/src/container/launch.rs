//! Starts a task's container: checks the engine, gets the image, writes the container's files, creates it and
//! starts it.
//!
//! The supervisor calls [`Engine::launch`], and chooses the container's name beforehand. Every step may therefore
//! be repeated after a failure of Docker or a restart of netd-run, without producing a second container.
//! netd-runc is the wrapper around Docker's runtime that puts the container into its network namespace.

use std::{collections::BTreeMap, fs, io, pin::Pin, time::Duration};

use anyhow::{anyhow, bail};
use kernel::netns::{Netns, NetnsId, Process};
use model::{api::Assignment, data_sharing::written_mounts, pushed_image, reasons::TaskReason, spec::Health};
use netd_support::sync::watch;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{
    bind_options,
    config::{ContainerStart, log_driver},
    engine::{Engine, OUTAGE_TIMEOUT, RETRY_DELAY},
    etc_files::EtcFiles,
    exit::{ContainerState, stop_requested},
    image::{Image, Refresh},
    interface_sysctls,
    kept_volumes::VolumesInUse,
    log_options, own_files,
    partners::Partners,
    runtime::{EngineInfo, NO_WRAPPER},
};
use crate::{
    docker::{DockerError, Refusal},
    process,
    task::CheckRules,
};

pub(super) const NO_DOCKER: &str =
    "Docker is not installed on this node; hint: install it, or keep the service off this node with --constraint";
const NO_RUNTIME: &str = "Docker lacks the service's --runtime on this node; hint: give it a path in daemon.json";
const NO_GPU_DRIVER: &str = "Docker has no driver for the service's --gpus on this node; hint: install the GPU's container toolkit, and restart dockerd";
const CANCELLED: &str = "the start was cancelled";
/// Pause between two tries on a node that cannot run containers.
const UNFIT_RETRY: Duration = Duration::from_secs(2);

/// Does the last work on a task's volumes and binds before its container is created.
pub(crate) type PrepareFiles =
    dyn Fn(Assignment) -> Pin<Box<dyn Future<Output = Result<(), FilesNotReady>> + Send>> + Send + Sync;

/// Why [`PrepareFiles`] has failed.
pub(crate) enum FilesNotReady {
    /// A rule for data holds the task.
    Held(String),
    /// netd-run cannot do its own work on them, as on a full disk.
    Unavailable(String),
}

/// A task's container, as its record holds it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerRecord {
    pub(crate) name: String,
    /// The service's or else the image's.
    pub(crate) stop_signal: Option<String>,
    /// The image's health check, unless the service ignores it.
    pub(crate) health: Option<Health>,
    pub(crate) start_interval_ms: u64,
    pub(crate) partners: Partners,
}

impl ContainerRecord {
    pub(crate) fn image_check(&self) -> Option<CheckRules> {
        Some(CheckRules {
            health: self.health.clone()?,
            start_interval_ms: self.start_interval_ms,
        })
    }
}

/// A container that has been started.
pub(crate) struct Launched {
    pub(crate) record: ContainerRecord,
    pub(crate) container_id: String,
    pub(crate) log_attributes: BTreeMap<String, String>,
    /// The container's first process; `None` if it has exited already.
    pub(crate) process: Option<Process>,
}

/// The reason why a start takes long.
#[derive(Debug, Clone, Default)]
pub(crate) struct Delay {
    pub(crate) why: String,
    /// What `why` means, if netd acts on it.
    pub(crate) reason: Option<TaskReason>,
    /// Another node should take the task if one can.
    pub(crate) move_away: bool,
}

impl Delay {
    /// A delay that lasts until somebody changes this node, so that the task is better off elsewhere.
    fn unfit_node(why: &str) -> Delay {
        Delay {
            why: why.to_owned(),
            reason: None,
            move_away: true,
        }
    }
}

enum StartError {
    /// dockerd or containerd may be back soon, or netd-run cannot write to its disk for now.
    Unavailable(String),
    /// This node runs no containers until somebody changes it.
    Unfit(&'static str),
    /// A volume of the image must not start empty.
    AwaitsFiles(String),
    /// Counts towards the restart policy.
    Failed(String),
}

/// Which try at starting a container this is. Tries that meet an obstacle do not count as runs of the task.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Try {
    /// The first try of this netd-run. Docker may still be carrying out a start that the previous netd-run asked for.
    First,
    /// An earlier try of this netd-run has met an obstacle, such as the death of dockerd.
    Repeated,
}

impl StartError {
    /// For a failure to remove `what`. The task is not at fault, so it must not count towards the restart policy.
    fn of_removal(what: &str, error: DockerError) -> StartError {
        match error {
            DockerError::Unreachable(_) => error.into(),
            refusal => StartError::Unavailable(format!("cannot remove {what}: {refusal}")),
        }
    }
}

impl From<DockerError> for StartError {
    fn from(error: DockerError) -> StartError {
        let text = error.to_string();
        match error {
            DockerError::Unreachable(_) => StartError::Unavailable(format!("{text}; try: systemctl status docker")),
            _ if Refusal::NoWrapper.is_cause_of(&error) => StartError::Unfit(NO_WRAPPER),
            _ if Refusal::NoGpuDriver.is_cause_of(&error) => StartError::Failed(NO_GPU_DRIVER.into()),
            _ if Refusal::NoBindSource.is_cause_of(&error) => {
                StartError::Failed(format!("{text}; hint: create that path on the task's node"))
            }
            _ if Refusal::NoContainerd.is_cause_of(&error) => {
                StartError::Unavailable(format!("containerd does not answer: {text}"))
            }
            _ => StartError::Failed(strip_runtime_context(&text).to_owned()),
        }
    }
}

/// Strips the context that each layer between Docker and runc adds.
fn strip_runtime_context(message: &str) -> &str {
    let layers = [
        "OCI runtime create failed: ",
        "unable to start container process: ",
        "during container init: ",
    ];
    let message = message.trim_end_matches(": unknown");
    layers.iter().fold(message, |rest, layer| {
        rest.split_once(layer).map_or(rest, |(_, cause)| cause)
    })
}

/// Fails if this engine lacks a runtime or a feature that the task needs.
fn check_engine(info: &EngineInfo, start: &ContainerStart) -> Result<(), StartError> {
    let task = &start.order.task;
    info.wrapper_runtime().map_err(StartError::Unfit)?;
    if info.command_of(task.details.host_access.runtime.as_deref()).is_none() {
        return Err(StartError::Unfit(NO_RUNTIME));
    }

    // An older engine would mount the whole volume.
    if info.major_version() < 26 && task.run.mounts.iter().any(|mount| mount.subpath.is_some()) {
        return Err(StartError::Unfit(
            "volume-subpath needs Docker 26; hint: upgrade Docker on this node",
        ));
    }
    Ok(())
}

/// Returns `start` with a name for each unnamed volume that must outlive the task, including the image's `VOLUME`s.
fn with_named_volumes(start: &ContainerStart, image: &Image) -> ContainerStart {
    let declared = image
        .config
        .iter()
        .flat_map(|config| &config.volumes)
        .flat_map(BTreeMap::keys);
    let mut completed = start.clone();
    completed.order.task.run.mounts = crate::unnamed_volumes::named_mounts(&start.order.task, declared);
    completed
}

impl Engine {
    /// Starts the container `name`, or finds it started. Waits for Docker until `stop` is set.
    pub(crate) async fn launch(
        &self,
        name: &str,
        start: &ContainerStart,
        prepare_files: &PrepareFiles,
        stop: &watch::Receiver<bool>,
        delay: &watch::Sender<Delay>,
    ) -> anyhow::Result<Launched> {
        self.write_files(name, start)
            .map_err(|e| anyhow!(self.describe_write_error(name, &e)))?;
        interface_sysctls::apply(start)?;

        let mut away_since = self.state().unreachable_since;
        let mut this_try = Try::First;
        loop {
            let obstacle = match self.try_launch(name, start, prepare_files, this_try, stop, delay).await {
                Ok(launched) => return Ok(launched),
                Err(StartError::Failed(why)) => bail!(why),
                Err(StartError::AwaitsFiles(why)) => Delay {
                    why,
                    reason: Some(TaskReason::AwaitsData),
                    move_away: false,
                },
                Err(StartError::Unavailable(_)) if self.is_absent() => Delay::unfit_node(NO_DOCKER),
                Err(StartError::Unavailable(why)) => {
                    let outage = away_since.get_or_insert_with(Instant::now).elapsed();
                    Delay {
                        why,
                        reason: None,
                        move_away: outage > OUTAGE_TIMEOUT,
                    }
                }
                Err(StartError::Unfit(why)) => {
                    // The next try may need another runtime. If this fails, that try ends here again.
                    let _ = self.remove(name).await;
                    Delay::unfit_node(why)
                }
            };

            this_try = Try::Repeated;
            // The engine may have another release or configuration by the next try.
            self.state().info = None;
            let pause = if obstacle.move_away { UNFIT_RETRY } else { RETRY_DELAY };
            delay.send_replace(obstacle);
            tokio::select! {
                () = sleep(pause) => {}
                () = stop_requested(stop) => bail!(CANCELLED),
            }
        }
    }

    /// Makes netd-runc refuse the container. The first call returns the namespace that it was to join.
    pub(crate) fn forbid_start(&self, name: &str) -> Option<NetnsId> {
        let link = own_files::netns_link(&self.folder(name));
        let netns = Netns::open(&link).ok()?.id();
        if let Err(e) = fs::remove_file(&link) {
            tracing::warn!(
                "cannot remove {}, so Docker may still start {name}: {e}",
                link.display()
            );
        }
        Some(netns)
    }

    fn describe_write_error(&self, name: &str, error: &io::Error) -> String {
        format!("cannot write to {}: {error}", self.folder(name).display())
    }

    fn write_files(&self, name: &str, start: &ContainerStart) -> io::Result<()> {
        fs::create_dir_all(self.folder(name))?;
        own_files::link(&start.netns, &own_files::netns_link(&self.folder(name)))?;
        if let Some(network) = &start.partners.network {
            fs::copy(&network.resolv_conf, &start.resolv_conf)?;
        }
        match start.order.task.run.log_driver.as_deref() {
            Some("none") => Ok(()),
            _ => self.begin_log(name, &start.log, start.order.task.run.tty),
        }
    }

    async fn try_launch(
        &self,
        name: &str,
        start: &ContainerStart,
        prepare_files: &PrepareFiles,
        this_try: Try,
        stop: &watch::Receiver<bool>,
        delay: &watch::Sender<Delay>,
    ) -> Result<Launched, StartError> {
        let prepared = async {
            let prepared = self.prepare(start, delay).await;
            // The permit comes second, so that a long pull holds up no other start.
            let permit = self.shared.start_permits.acquire().await;
            (prepared, permit)
        };
        let (prepared, _permit) = tokio::select! {
            prepared = prepared => prepared,
            () = stop_requested(stop) => return Err(StartError::Failed(CANCELLED.into())),
        };
        let (info, image) = prepared?;
        let start = &with_named_volumes(start, &image);

        let in_use = self.prepare_volumes(&start.order.task).await;
        let _in_use = in_use.map_err(|e| StartError::Unavailable(process::format_error(e.as_ref())))?;

        prepare_files(start.order.task.clone()).await.map_err(|e| match e {
            FilesNotReady::Held(why) => StartError::AwaitsFiles(why),
            FilesNotReady::Unavailable(why) => StartError::Unavailable(why),
        })?;

        // No cancelling from here on: Docker would go on, and run the container beside its successor.
        self.create_and_start(name, start, this_try, &info).await?;
        let ContainerState { pid, inspected, .. } = self.container_state(name).await?;
        if !start.order.task.run.host_network && process::is_outside_netns(pid, &start.netns) {
            let why = "the container is outside its task's network; hint: run netd-run in the host's PID namespace";
            return Err(StartError::Failed(why.into()));
        }

        let run = &start.order.task.run;
        if !run.host_network
            && let Err(e) = EtcFiles(&self.folder(name)).copy_to_docker(&inspected)
        {
            tracing::warn!("a container that joins the network of {name} gets the host's resolvers: {e}");
        }
        let image = image.config.unwrap_or_default();
        let check = image.health();
        if start.order.task.swarm_containers {
            // The slot's oldest container may now exceed the history.
            self.shared.released.notify_one();
        }

        Ok(Launched {
            container_id: inspected["Id"].as_str().unwrap_or_default().to_owned(),
            log_attributes: log_options::attributes(&inspected),
            process: Process::open(pid).map_err(|e| StartError::Failed(process::format_error(&e)))?,
            record: ContainerRecord {
                name: name.to_owned(),
                partners: start.partners.clone(),
                health: if run.no_healthcheck {
                    None
                } else {
                    check.with_defaults()
                },
                start_interval_ms: check.start_interval_ms,
                stop_signal: run.stop_signal.clone().or(image.stop_signal),
            },
        })
    }

    /// Protects the task's volumes from a prune, and keeps their directories in place while the result exists.
    async fn prepare_volumes(&self, task: &Assignment) -> anyhow::Result<Option<VolumesInUse>> {
        if task.run.mounts.iter().all(|mount| mount.source.is_empty()) {
            return Ok(None);
        }
        // A volume can be created again only between two containers. If that fails, the next sweep reports it.
        if self.mark_mounted_volumes(task).await? && self.sweep().await.is_err() {
            self.request_sweep();
        }
        self.use_volumes().await.map(Some)
    }

    /// Checks the engine, gets the image and clears the way to the task's data. This part of a start may be cancelled.
    async fn prepare(
        &self,
        start: &ContainerStart,
        delay: &watch::Sender<Delay>,
    ) -> Result<(EngineInfo, Image), StartError> {
        let info = self.info().await?;
        check_engine(&info, start)?;

        let reference = start.order.task.run.image.as_deref().unwrap_or_default();
        let reason = match pushed_image::digest(reference) {
            Some(_) => Some(TaskReason::AwaitsPushedImage),
            None => Some(TaskReason::Pulling),
        };
        let progress = |why| {
            drop(delay.send_replace(Delay {
                why,
                reason,
                move_away: false,
            }))
        };
        let refresh = match start.order.task.swarm_containers {
            true => Refresh::AlsoBuiltHere,
            false => Refresh::IfPulled,
        };
        let image = self
            .ensure_image(reference, start.auth.as_deref(), refresh, progress)
            .await?;
        if log_driver(&start.order.task.run, &info) == "json-file" {
            self.learn_log_options(&info, &image.id).await?;
        }

        self.remove_strays_before_writing(start).await?;
        Ok((info, image))
    }

    /// If the task writes to lasting data, removes the containers that run without a task and might write there too.
    async fn remove_strays_before_writing(&self, start: &ContainerStart) -> Result<(), StartError> {
        let task = &start.order.task;
        let has_kept_volumes = task.details.keeps_unnamed_volumes || !task.details.unnamed_volumes.is_empty();
        if has_kept_volumes || written_mounts(&task.run).next().is_some() {
            self.remove_strays()
                .await
                .map_err(|e| StartError::of_removal("a container that runs without a task", e))?;
        }
        Ok(())
    }

    /// Gives the container's files their owners, translated for `userns-remap`, and creates missing bind sources.
    async fn prepare_binds(&self, name: &str, start: &ContainerStart, info: &EngineInfo) -> anyhow::Result<()> {
        let folder = self.folder(name);
        let remap = if info.remaps_users() {
            self.read_remap().await?
        } else {
            None
        };
        if let Some(remap) = &remap {
            remap.chown(&EtcFiles(&folder).hostname(), (0, 0))?;
            remap.chown(&EtcFiles(&folder).hosts(), (0, 0))?;
            remap.chown(&start.resolv_conf, (0, 0))?;
        }

        for (path, &(uid, gid)) in &start.owners {
            match &remap {
                Some(remap) => remap.chown(path, (uid, gid))?,
                // The files outlive a change of the engine's setting.
                None => std::os::unix::fs::chown(path, Some(uid), Some(gid))?,
            }
        }
        bind_options::prepare_sources(&start.order.task, &folder, remap.as_ref())
    }

    async fn create_and_start(
        &self,
        name: &str,
        start: &ContainerStart,
        this_try: Try,
        info: &EngineInfo,
    ) -> Result<(), StartError> {
        let owner = &self.shared.owner;
        let folder = self.folder(name);
        EtcFiles(&folder)
            .create(start.bound_resolv_conf(info))
            .map_err(|e| StartError::Failed(self.describe_write_error(name, &e)))?;
        self.prepare_binds(name, start, info)
            .await
            .map_err(|e| StartError::Failed(process::format_error(e.as_ref())))?;

        let mut config = start.create_body(info, owner, &folder);
        own_files::hide_from_docker(&mut config["HostConfig"], owner.as_ref(), &folder)
            .map_err(|e| StartError::Failed(self.describe_write_error(name, &e)))?;

        let path = format!("/containers/create?name={name}");
        self.create_networks(&start.order.task).await?;
        match self
            .docker
            .for_release(info.major_version())
            .post::<Value>(&path, &config)
            .await
        {
            Ok(created) => {
                self.complete_etc(name, start, &created)?;
                Ok(self.start(name, start).await?)
            }
            // The name is taken, so an earlier try has got this far.
            Err(e) if e.has_status(409) => self.resume(name, start, this_try).await,
            Err(e) => Err(e.into()),
        }
    }

    /// Writes the files in `/etc` that depend on the container's id.
    fn complete_etc(&self, name: &str, start: &ContainerStart, container: &Value) -> Result<(), StartError> {
        let id = container["Id"].as_str().unwrap_or_default();
        EtcFiles(&self.folder(name))
            .complete(
                self.shared.owner.as_ref(),
                id,
                &start.hostname(id),
                &start.hosts_text(id),
            )
            .map_err(|e| StartError::Failed(self.describe_write_error(name, &e)))
    }

    async fn start(&self, name: &str, start: &ContainerStart) -> Result<(), DockerError> {
        self.connect_other_networks(name, &start.order.task).await?;
        self.docker.post(&format!("/containers/{name}/start"), &()).await
    }

    /// Goes on with a container that an interrupted try has created.
    async fn resume(&self, name: &str, start: &ContainerStart, this_try: Try) -> Result<(), StartError> {
        let state = match self.container_state(name).await {
            Err(e) if e.has_status(404) => {
                return Err(StartError::Unavailable("Docker is still creating the container".into()));
            }
            state => state?,
        };
        // It must not run a second time.
        if state.has_started() {
            return Ok(());
        }

        // A dockerd that died amid the start may kill the container's process when it returns. If the same container
        // started again, Docker could take the late news of that exit for the end of the new process, and lose track
        // of it (moby/moby#48912). A new container has another id.
        //
        // The first try keeps the container, because a removal could kill a start that is still under way. It thus
        // runs that risk if netd-run and dockerd have both died.
        if this_try == Try::Repeated || state.is_being_removed() {
            self.remove_unstarted(name).await?;
            return Err(StartError::Unavailable(
                "Docker was interrupted, so the container is created again".into(),
            ));
        }

        self.complete_etc(name, start, &state.inspected)?;
        match self.start(name, start).await {
            // containerd may hold remains of that try under the container's id. This is no failure of the task.
            Err(DockerError::Refused { message, .. }) => {
                self.remove_unstarted(name).await?;
                Err(StartError::Unavailable(message))
            }
            started => Ok(started?),
        }
    }

    async fn remove_unstarted(&self, name: &str) -> Result<(), StartError> {
        self.remove(name)
            .await
            .map_err(|e| StartError::of_removal("the container of an interrupted start", e))
    }
}
