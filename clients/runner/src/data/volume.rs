//! This node's part in the move or the removal of one volume, which netd requests over the runner's socket.
//!
//! In a move, the source sends the volume as an archive, and the destination receives and installs it. Each side
//! checks before and after the copy that nothing uses the volume.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Mutex,
};

use anyhow::{Context, bail, ensure};
use model::{
    ApiError, Code,
    api::{Assignment, Done, VolumeAction, VolumeFacts, archive_frame},
    spec::MountKind,
};
use netd_util::{IgnorePoison, shell::Word};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufRead, AsyncWrite, AsyncWriteExt, BufReader},
    net::UnixStream,
    time::timeout,
};

use super::{MountUse, archive, arrival::Arrival, engine, mounts_of_processes};
use crate::reply::reply;
use crate::{container::Engine, docker_volume::DockerVolume, process::format_error, record::RecordStore};

/// The volumes that a request is changing.
static LOCKED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Holds a volume's name in [`LOCKED`].
struct Lock(String);

impl Drop for Lock {
    fn drop(&mut self) {
        LOCKED.lock().ignore_poison().remove(&self.0);
    }
}

/// The volume that a request names.
pub(crate) struct Volume {
    pub(crate) name: String,
    /// Whether it is Docker's volume of that name, or else that of process tasks.
    pub(crate) is_docker_volume: bool,
    pub(crate) engine: Engine,
    /// The folder with the volumes of process tasks.
    pub(crate) volume_folder: PathBuf,
    pub(crate) records: RecordStore,
}

fn to_api_error(e: anyhow::Error) -> ApiError {
    e.downcast()
        .unwrap_or_else(|e| ApiError::new(Code::Conflict, format_error(e.as_ref()), "netctl volume ls"))
}

impl Volume {
    /// Performs `action`, and writes the responses to `stream`.
    pub(crate) async fn serve(self, action: VolumeAction, mut stream: BufReader<UnixStream>) -> io::Result<()> {
        if let Err(e) = model::api::check_volume_name(&self.name) {
            return reply::<Done>(&mut stream, Err(e)).await;
        }

        let in_use = match self.is_docker_volume {
            true => self.engine.use_volumes().await.map(Some),
            false => Ok(None),
        };
        let _in_use = match in_use {
            Ok(in_use) => in_use,
            Err(e) => return reply::<Done>(&mut stream, Err(to_api_error(e))).await,
        };

        match action {
            VolumeAction::Examine => reply(&mut stream, self.examine().await.map_err(to_api_error)).await,
            VolumeAction::Remove => {
                let removed = with_heartbeat(&mut stream, self.remove()).await;
                reply(&mut stream, removed).await
            }
            VolumeAction::Send => self.send(&mut stream).await,
            VolumeAction::Receive { labels } => {
                let (_lock, arrival) = match self.prepare_receive(&labels).await {
                    Ok(prepared) => prepared,
                    Err(e) => return reply::<Done>(&mut stream, Err(to_api_error(e))).await,
                };
                // The sender waits for this response, so `into_inner` drops no buffered frame.
                reply(&mut stream, Ok(Done {})).await?;
                let (frames, mut answers) = stream.into_inner().into_split();
                let mut frames = BufReader::new(frames);
                let received = with_heartbeat(&mut answers, self.receive(&arrival, &mut frames)).await;
                reply(&mut answers, received).await?;
                archive::discard(&mut frames).await;
                Ok(())
            }
        }
    }

    async fn inspect_in_docker(&self) -> anyhow::Result<Option<DockerVolume>> {
        match self.engine.docker().get(&format!("/volumes/{}", self.name)).await {
            Err(e) if e.has_status(404) => Ok(None),
            volume => Ok(Some(volume?)),
        }
    }

    /// Returns the volume's directory, or `None` if Docker lacks the volume or it has no local directory.
    async fn folder(&self) -> anyhow::Result<Option<PathBuf>> {
        if !self.is_docker_volume {
            return Ok(Some(self.volume_folder.join(&self.name)));
        }
        Ok(self
            .inspect_in_docker()
            .await?
            .and_then(|volume| volume.folder().map(PathBuf::from)))
    }

    /// Returns the mounts of the volume or of a path inside it.
    ///
    /// A mount of a directory above the volume does not count. Monitors and backup programs have those.
    async fn mounts(&self) -> anyhow::Result<Vec<MountUse>> {
        let folder = self.folder().await?;
        let mut mounts = engine::read_contents(&self.engine).await?.mounts;
        mounts.extend(mounts_of_processes(&self.records, &self.volume_folder)?);

        let docker_name = self.is_docker_volume.then(|| self.name.clone());
        let matching = netd_support::sync::spawn_blocking(move || {
            let folder = folder.and_then(|folder| folder.canonicalize().ok());
            mounts.retain(|mount| {
                let is_by_name = docker_name.is_some() && mount.volume == docker_name;
                is_by_name || is_inside(mount, folder.as_deref())
            });
            mounts
        });
        Ok(matching.await?)
    }

    /// Fails if a container that is no task of netd uses the volume, or will when Docker restarts.
    fn refuse_foreign_users(&self, mounts: &[MountUse]) -> Result<(), ApiError> {
        let mut foreign_users = mounts
            .iter()
            .map(|mount| &mount.user)
            .filter(|user| user.service.is_none());
        let Some(user) = foreign_users.find(|user| user.running || user.starts_again) else {
            return Ok(());
        };
        let (uses, verb) = if user.running {
            ("uses", "stop")
        } else {
            ("starts with Docker and uses", "update --restart no")
        };
        let message = format!(
            "the container {}, which netd does not run, {uses} the volume {}",
            user.name, self.name
        );
        Err(ApiError::new(
            Code::Conflict,
            message,
            format!("on that node: docker {verb} {}", Word(&user.name)),
        ))
    }

    /// Whether `task` mounts this volume. Containers and processes have separate volumes, even under the same name.
    fn is_mounted_by(&self, task: &Assignment) -> bool {
        let is_container = task.run.image.is_some();
        if is_container != self.is_docker_volume {
            return false;
        }
        let mounts = crate::unnamed_volumes::named_mounts(task, []);
        mounts
            .iter()
            .any(|mount| mount.kind == MountKind::Volume && mount.source == self.name)
    }

    /// Fails if any task or container uses the volume. Returns the remaining mounts, whose users are stopped.
    async fn check_unused(&self) -> anyhow::Result<Vec<MountUse>> {
        // A task between two containers has a record, but no mount.
        let records = self.records.load()?;
        let mut tasks = records
            .iter()
            .filter(|record| record.done.is_none())
            .map(|record| &record.order.task);
        let assigned = tasks.find(|task| self.is_mounted_by(task));

        let mounts = self.mounts().await?;
        self.refuse_foreign_users(&mounts)?;
        let running = mounts
            .iter()
            .find(|mount| mount.user.running)
            .map(|mount| mount.user.name.clone());
        match running.or(assigned.map(|task| task.id.to_string())) {
            Some(task) => Err(self.in_use_error(&task).into()),
            None => Ok(mounts),
        }
    }

    fn in_use_error(&self, by: &str) -> ApiError {
        ApiError::new(
            Code::Conflict,
            format!("{by} still uses the volume {}", self.name),
            "the same command, once it has stopped",
        )
        .because("in_use")
    }

    fn lock(&self) -> Result<Lock, ApiError> {
        let is_new = LOCKED.lock().ignore_poison().insert(self.name.clone());
        if !is_new {
            return Err(self.in_use_error("an earlier move or removal"));
        }
        Ok(Lock(self.name.clone()))
    }

    /// Checks that this node can take part in a move, and returns the volume's labels and the free disk space.
    async fn examine(&self) -> anyhow::Result<VolumeFacts> {
        archive::check_tar().await?;
        self.refuse_foreign_users(&self.mounts().await?)?;

        let mut facts = VolumeFacts::default();
        let mut root = self.volume_folder.clone();
        if self.is_docker_volume {
            if let Some(volume) = self.inspect_in_docker().await? {
                ensure!(
                    volume.is_plain(),
                    "the volume {} has a driver or options of its own, so netd cannot copy it",
                    self.name
                );
                facts.labels = volume.labels.unwrap_or_default();
            }
            let info: Value = self.engine.docker().get("/info").await?;
            let data_root = Path::new(info["DockerRootDir"].as_str().context("Docker names no data folder")?);
            if info["SecurityOptions"]
                .as_array()
                .is_some_and(|all| all.contains(&json!("name=userns")))
            {
                // Under userns-remap, Docker names its data directory after the host's ids for root.
                facts.remapped_root = data_root.file_name().map(|ids| ids.display().to_string());
            }
            root = data_root.join("volumes");
        }

        // The directory may not exist yet, so the nearest one above it stands in.
        let disk = root.ancestors().find_map(|folder| rustix::fs::statvfs(folder).ok());
        let disk = disk.with_context(|| format!("cannot measure the disk of {}", root.display()))?;
        facts.free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        Ok(facts)
    }

    async fn send(&self, stream: &mut BufReader<UnixStream>) -> io::Result<()> {
        let ready = async {
            self.check_unused().await?;
            self.folder()
                .await?
                .filter(|folder| folder.is_dir())
                .with_context(|| format!("there is no volume {}", self.name))
        };
        let folder = match ready.await {
            Ok(folder) => folder,
            Err(e) => return reply::<Done>(stream, Err(to_api_error(e))).await,
        };
        reply(stream, Ok(Done {})).await?;

        let sent = async {
            let digest = archive::pack(&folder, stream).await?;
            self.check_unused().await?;
            Ok(digest)
        };
        let sent = sent.await.map_err(to_api_error);
        stream.write_u32(archive_frame::END).await?;
        reply(stream, sent).await
    }

    async fn arrival(&self) -> anyhow::Result<Arrival> {
        let folder = self.folder().await?.context("the volume has no folder")?;
        let staging = match self.is_docker_volume {
            // Beside `_data`, so that Docker removes it with the volume.
            true => folder.with_file_name("netd-incoming"),
            false => self.volume_folder.join(".incoming").join(&self.name),
        };
        Ok(Arrival { folder, staging })
    }

    async fn prepare_receive(&self, labels: &BTreeMap<String, String>) -> anyhow::Result<(Lock, Arrival)> {
        let lock = self.lock()?;
        self.examine().await?;
        self.check_unused().await?;

        if self.is_docker_volume {
            self.engine.create_volume(&self.name, labels).await?;
        }

        let arrival = self.arrival().await?;
        ensure!(
            !arrival.folder.is_symlink(),
            "{} is a link, which the copy would replace",
            arrival.folder.display()
        );
        Ok((lock, arrival))
    }

    async fn receive(&self, arrival: &Arrival, frames: &mut (impl AsyncBufRead + Unpin)) -> anyhow::Result<()> {
        let received = async {
            let digest = arrival.stage(frames).await?;
            arrival.check_replaceable().await?;
            self.check_unused().await?;
            arrival.install(digest).await
        };
        // The staging directory is cleared after a failure too, whose error then takes precedence.
        let received = received.await;
        let cleared = arrival.clear().await;
        received.and(cleared)
    }

    async fn remove(&self) -> anyhow::Result<()> {
        let _lock = self.lock()?;
        let mut stopped = self.check_unused().await?;
        if !self.is_docker_volume {
            return self.arrival().await?.remove_volume().await;
        }

        stopped.retain(|mount| mount.volume.as_ref() == Some(&self.name));
        if let Some(MountUse { user, .. }) = stopped.iter().find(|mount| mount.user.service.is_none()) {
            let message = format!("the stopped container {} has the volume {}", user.name, self.name);
            bail!(ApiError::new(
                Code::Conflict,
                message,
                format!(
                    "if you need neither the container nor these files, on that node: docker rm {}",
                    Word(&user.name)
                )
            ));
        }

        // Docker removes no volume that a container has, so the holder and the containers of ended tasks go first.
        let _no_sweep = self.engine.exclude_sweeps().await;
        if self
            .inspect_in_docker()
            .await?
            .is_some_and(|volume| volume.is_prunable())
        {
            self.engine.request_sweep();
            self.engine.remove_holder().await?;
        }
        let ended_tasks = Vec::from_iter(
            stopped
                .into_iter()
                .filter_map(|mount| Some(format!("/containers/{}", mount.container?))),
        );
        for path in ended_tasks.into_iter().chain([format!("/volumes/{}", self.name)]) {
            match self.engine.docker().delete(&path).await {
                Err(e) if e.has_status(404) => {}
                removed => removed?,
            }
        }
        Ok(())
    }
}

/// Whether the source of `mount` resolves to a path in the canonical directory `folder`.
fn is_inside(mount: &MountUse, folder: Option<&Path>) -> bool {
    let source = mount.path.as_ref().and_then(|path| path.canonicalize().ok());
    source
        .zip(folder)
        .is_some_and(|(source, folder)| source.starts_with(folder))
}

/// Runs `work`, and writes empty lines to `out` as a sign of life. The work is finished even if nobody reads them.
async fn with_heartbeat(
    out: &mut (impl AsyncWrite + Unpin),
    work: impl Future<Output = anyhow::Result<()>>,
) -> Result<Done, ApiError> {
    let mut work = Box::pin(work);
    loop {
        match timeout(archive::HEARTBEAT, &mut work).await {
            Ok(done) => return done.map(|()| Done {}).map_err(to_api_error),
            Err(_) => _ = out.write_all(b"\n").await,
        }
    }
}
