//! Protects the volumes of tasks from Docker's prunes.
//!
//! No prune deletes a volume that has a driver's option, although `docker volume rm` does. So netd-run creates each
//! volume with [`KEEP_OPTION`], which has no other effect.
//!
//! A volume that somebody else has created lacks the option, and Docker cannot add one. Such a volume gets a *mark*,
//! which also spares it when its container is removed. While it is in use, [`super::volume_holder`] protects it. Once
//! no task has a marked volume, the sweep creates it again with the same name and the option:
//!
//! 1. It *parks* the volume's directory in a helper volume, which has the option.
//! 2. It removes the ended containers and the holder, which have protected the volume until then.
//! 3. It deletes the empty volume with its mark, and creates the new one.
//! 4. It moves the directory back, and deletes the helper.
//!
//! The directory moves by `rename`, so no file is copied, and its inode stays the one that the log has recorded.
//! Wherever netd-run or the host dies, a prune spares the files. [`Engine::use_volumes`] then completes the steps.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use model::{
    Code,
    api::{Assignment, RecordedCopy},
    spec::{Mount, MountKind},
};
use serde_json::json;
use tokio::{
    sync::{OnceCell, OwnedRwLockReadGuard},
    time::{Instant, sleep, timeout},
};

use super::{
    engine::Engine,
    sweep::ListedContainer,
    volume_holder::{ANONYMOUS_LABEL, HOLDER},
    volume_mark::{has_mark, mark_volume, sync_parents},
};
use crate::{
    docker::{DockerError, escape},
    docker_volume::{DockerVolume, KEEP_OPTION},
    unnamed_volumes::named_mounts,
};

/// A helper volume's name is this prefix and the name of the volume that it serves.
const HELPER_PREFIX: &str = "netd-parked-";
/// The name of a parked directory, beside the helper's `_data`. It exists only between steps 1 and 4.
const PARKED: &str = "netd-parked";

/// How long a sweep waits for the users of volumes before it leaves the work to the next sweep.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// How often the volumes are compared with the cluster's register, and how soon after a change or a failure.
const REGISTER_INTERVAL: Duration = Duration::from_secs(300);
const REGISTER_DELAY: Duration = Duration::from_secs(5);

/// Whether `mount` names a volume of the local driver that must outlive its task.
///
/// A name with the id of one container is never mounted again, so such a volume is left to a prune.
pub(super) fn is_kept(task: &Assignment, mount: &Mount) -> bool {
    let run_id = task.run.container_labels.get("com.docker.swarm.task.id");
    mount.kind == MountKind::Volume
        && !mount.source.is_empty()
        && mount.driver.as_deref().is_none_or(|driver| driver == "local")
        && mount.driver_options.is_empty()
        && run_id.is_none_or(|id| !mount.source.contains(id))
}

/// While this exists, every volume has its directory in place.
pub(crate) type VolumesInUse = OwnedRwLockReadGuard<OnceCell<()>>;

/// Fails if `to` has files.
async fn move_directory(from: PathBuf, to: PathBuf) -> anyhow::Result<()> {
    let moved = netd_support::sync::spawn_blocking(move || {
        fs::rename(&from, &to).with_context(|| format!("cannot move {} to {}", from.display(), to.display()))?;
        sync_parents(&to)?;
        sync_parents(&from)
    });
    moved.await?
}

fn is_due_to_mount(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::CrossesDevices)
}

impl Engine {
    /// Waits until no directory is parked, and keeps it so. Whoever reads or mounts a volume must hold the
    /// result, or could find that volume missing or empty.
    pub(crate) async fn use_volumes(&self) -> anyhow::Result<VolumesInUse> {
        let in_use = self.shared.volume_lock.clone().read_owned().await;
        in_use.get_or_try_init(|| self.restore_parked()).await?;
        Ok(in_use)
    }

    /// Marks the volumes of `task` that lack the option, and returns whether there are any.
    pub(crate) async fn mark_mounted_volumes(&self, task: &Assignment) -> anyhow::Result<bool> {
        let mut needs_sweep = false;
        for mount in named_mounts(task, []).iter().filter(|mount| is_kept(task, mount)) {
            let _in_use = self.use_volumes().await?;
            let volume: DockerVolume = match self.docker.get(&format!("/volumes/{}", escape(&mount.source))).await {
                Err(e) if e.has_status(404) => continue,
                inspected => inspected?,
            };
            if volume.is_prunable() {
                netd_support::sync::spawn_blocking(move || mark_volume(&volume.mountpoint)).await??;
                needs_sweep = true;
            }
        }
        Ok(needs_sweep)
    }

    /// Marks the volumes that the cluster records although no task has them, for ever.
    pub(crate) async fn follow_register(self) {
        loop {
            match self.mark_recorded_volumes().await {
                Ok(()) => _ = timeout(REGISTER_INTERVAL, self.shared.volumes_reported.notified()).await,
                Err(_) if self.is_absent() => sleep(REGISTER_INTERVAL).await,
                Err(e) => tracing::debug!("cannot compare the volumes with the register: {e:#}"),
            }
            sleep(REGISTER_DELAY).await;
        }
    }

    /// Says that netd has learned of a volume without the option, which the leader may record next.
    pub(crate) fn expect_record(&self) {
        self.shared.volumes_reported.notify_one();
    }

    async fn mark_recorded_volumes(&self) -> anyhow::Result<()> {
        let _in_use = self.use_volumes().await?;
        let volumes = self.list_local_volumes().await?.into_iter();
        let (marked, mut unmarked): (Vec<_>, Vec<_>) = volumes
            .filter(DockerVolume::is_prunable)
            .partition(|volume| has_mark(&volume.mountpoint));
        if !unmarked.is_empty() {
            // A copy on any node counts, since `netctl volume use` can choose this node's volume of that name.
            let register: Vec<RecordedCopy> = match self.shared.netd.get("/v1/volumes/register").await {
                Err(e) if e.code == Code::NoCluster => Vec::new(),
                register => register?,
            };
            unmarked.retain(|volume| register.iter().any(|copy| copy.name == volume.name));
        }

        let needs_sweep = !marked.is_empty() || !unmarked.is_empty();
        for volume in unmarked {
            netd_support::sync::spawn_blocking(move || mark_volume(&volume.mountpoint)).await??;
        }
        if needs_sweep {
            self.request_sweep();
        }
        Ok(())
    }

    /// Lists the marked volumes that a prune could delete.
    pub(super) async fn list_marked_volumes(&self) -> Result<Vec<DockerVolume>, DockerError> {
        let mut volumes = self.list_local_volumes().await?;
        volumes.retain(|volume| volume.is_prunable() && has_mark(&volume.mountpoint));
        Ok(volumes)
    }

    /// The filter keeps dockerd from asking volume plug-ins, which may hang.
    async fn list_local_volumes(&self) -> Result<Vec<DockerVolume>, DockerError> {
        let filter = escape(&json!({"driver": ["local"]}).to_string());
        DockerVolume::list(&self.docker, &format!("?filters={filter}")).await
    }

    /// Creates each of these marked volumes again, unless a container has it that is neither `ended` nor the holder.
    pub(super) async fn recreate_volumes(
        &self,
        volumes: &[DockerVolume],
        ended: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        drop(self.use_volumes().await?);
        if volumes.is_empty() {
            return Ok(());
        }

        // A queued writer would hold up all further users for as long as, say, the move of a volume takes.
        let deadline = Instant::now() + LOCK_TIMEOUT;
        let mut nothing_parked = loop {
            match self.shared.volume_lock.try_write() {
                Ok(lock) => break lock,
                Err(_) if Instant::now() < deadline => sleep(LOCK_RETRY).await,
                Err(_) => {
                    self.request_sweep();
                    return Ok(());
                }
            }
        };

        nothing_parked.take();
        let mut parked = Ok(());
        for volume in volumes {
            parked = parked.and(self.park(volume, ended).await);
        }
        nothing_parked.get_or_try_init(|| self.restore_parked()).await?;
        parked
    }

    /// Steps 1 and 2.
    async fn park(&self, volume: &DockerVolume, ended: &BTreeSet<String>) -> anyhow::Result<()> {
        let filter = escape(&json!({"volume": [volume.name]}).to_string());
        let path = format!("/containers/json?all=1&filters={filter}");
        let users: Vec<ListedContainer> = self.docker.get(&path).await?;
        let (holder, users): (Vec<_>, Vec<_>) = users.iter().partition(|user| user.has_name(HOLDER));
        let users = users
            .iter()
            .map(|user| user.task_name().filter(|name| ended.contains(name)));
        let Some(users) = users.collect::<Option<Vec<String>>>() else {
            return Ok(());
        };
        // The volume may have been removed since it was listed.
        if !volume.mountpoint.try_exists()? {
            return Ok(());
        }

        let labels = volume.labels.clone().unwrap_or_default();
        let helper = self
            .create_volume(&format!("{HELPER_PREFIX}{}", volume.name), &labels)
            .await?;
        let parked = helper.mountpoint.with_file_name(PARKED);
        match move_directory(volume.mountpoint.clone(), parked).await {
            // Somebody has mounted a disk there. The volume stays as it is, with its mark.
            Err(e) if e.downcast_ref().is_some_and(is_due_to_mount) => return Ok(()),
            moved => moved?,
        }

        if !holder.is_empty() {
            self.remove_holder().await?;
        }
        for user in users {
            self.remove(&user).await?;
            // The next sweep removes the container's own files.
            self.request_sweep();
        }
        Ok(())
    }

    /// Steps 3 and 4, for every helper volume. Each step may be repeated.
    async fn restore_parked(&self) -> anyhow::Result<()> {
        for helper in self.list_local_volumes().await? {
            let Some(name) = helper.name.strip_prefix(HELPER_PREFIX) else {
                continue;
            };

            let parked = helper.mountpoint.with_file_name(PARKED);
            if parked.try_exists()? {
                let labels = helper.labels.clone().unwrap_or_default();
                // Only a volume without a directory is deleted, so no file is.
                let mut volume = self.create_volume(name, &labels).await?;
                if !volume.mountpoint.try_exists()? {
                    self.delete_unless_used(name).await?;
                    volume = self.create_volume(name, &labels).await?;
                }
                move_directory(parked, volume.mountpoint).await?;
                tracing::debug!(volume = name, "the volume has its directory back");
            }
            self.delete_unless_used(&helper.name).await?;
        }
        Ok(())
    }

    /// Creates a volume that no prune deletes. Returns the volume as it is if it exists already.
    pub(crate) async fn create_volume(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<DockerVolume, DockerError> {
        let mut labels = labels.clone();
        labels.remove(ANONYMOUS_LABEL);
        let options = BTreeMap::from([KEEP_OPTION]);
        let body = json!({"Name": name, "Driver": "local", "Labels": labels, "DriverOpts": options});
        self.docker.post("/volumes/create", &body).await
    }

    async fn delete_unless_used(&self, name: &str) -> Result<(), DockerError> {
        match self.docker.delete(&format!("/volumes/{name}")).await {
            Err(e) if e.has_status(404) || e.has_status(409) => Ok(()),
            deleted => deleted,
        }
    }
}
