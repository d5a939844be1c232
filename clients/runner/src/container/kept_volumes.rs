//! Protects the volumes that Docker has created for one container, and that netd has decided to keep.
//!
//! Docker calls such a volume *anonymous*. It removes it with its container, and `docker volume prune` deletes it
//! whenever no container has it. Docker can neither rename a volume nor take that label off. So the volume gets a
//! *mark*, which spares it when a container is removed. Once no task has a marked volume, the sweep creates it again
//! as an ordinary one of the same name:
//!
//! 1. It *parks* the volume's directory in a helper volume, which is not anonymous.
//! 2. It removes the ended containers, which have protected the volume until then.
//! 3. It deletes the empty volume with its mark, and creates the new one.
//! 4. It moves the directory back, and deletes the helper.
//!
//! The directory moves by `rename`, so no file is copied, and its inode stays the one that the log has recorded.
//! Wherever netd-run or the host dies, a prune spares the files. [`Engine::use_volumes`] then completes the steps.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use model::{api::Assignment, task_data::is_random_name};
use serde_json::json;
use tokio::{
    sync::{OnceCell, OwnedRwLockReadGuard},
    time::{Instant, sleep},
};

use super::{
    engine::Engine,
    sweep::ListedContainer,
    volume_mark::{has_mark, mark_volume, sync_parents},
};
use crate::{
    docker::{DockerError, escape},
    docker_volume::DockerVolume,
    unnamed_volumes::named_mounts,
};

/// The label by which Docker 23 and later choose the volumes for a prune without `--all`.
pub(crate) const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// A helper volume's name is this prefix and the name of the volume that it serves.
const HELPER_PREFIX: &str = "netd-parked-";
/// The name of a parked directory, beside the helper's `_data`. It exists only between steps 1 and 4.
const PARKED: &str = "netd-parked";

/// How long a sweep waits for the users of volumes before it leaves the work to the next sweep.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// While this exists, every volume has its directory in place.
pub(crate) type VolumesInUse = OwnedRwLockReadGuard<OnceCell<()>>;

/// Fails if `to` has files.
async fn move_directory(from: PathBuf, to: PathBuf) -> anyhow::Result<()> {
    let moved = netd_sync::spawn_blocking(move || {
        fs::rename(&from, &to).with_context(|| format!("cannot move {} to {}", from.display(), to.display()))?;
        sync_parents(&to)?;
        sync_parents(&from)
    });
    moved.await?
}

impl Engine {
    /// Waits until no directory is parked, and keeps it so. Whoever reads or mounts a volume that may have a random
    /// name must hold the result, or could find that volume missing or empty.
    pub(crate) async fn use_volumes(&self) -> anyhow::Result<VolumesInUse> {
        let in_use = self.shared.volume_lock.clone().read_owned().await;
        in_use.get_or_try_init(|| self.restore_parked()).await?;
        Ok(in_use)
    }

    /// Calls [`Self::use_volumes`] if one of these volumes has a random name.
    pub(crate) async fn use_volumes_named(&self, names: &[&str]) -> anyhow::Result<Option<VolumesInUse>> {
        if names.iter().any(|name| is_random_name(name)) {
            self.use_volumes().await.map(Some)
        } else {
            Ok(None)
        }
    }

    /// Marks the anonymous volumes that a started task mounts by name, such as those taken over from Compose.
    pub(crate) async fn mark_mounted_volumes(&self, task: &Assignment) -> anyhow::Result<()> {
        for mount in named_mounts(task, []) {
            let Some(_in_use) = self.use_volumes_named(&[&mount.source]).await? else {
                continue;
            };
            let volume: DockerVolume = self.docker.get(&format!("/volumes/{}", mount.source)).await?;
            let is_anonymous = volume.labels.iter().any(|labels| labels.contains_key(ANONYMOUS_LABEL));
            if is_anonymous && volume.is_plain() {
                netd_sync::spawn_blocking(move || mark_volume(&volume.mountpoint)).await??;
            }
        }
        Ok(())
    }

    /// Lists the marked volumes that a prune could delete. Docker prunes none with a driver or options.
    pub(super) async fn list_marked_volumes(&self) -> Result<Vec<DockerVolume>, DockerError> {
        let mut volumes = self.list_local_volumes().await?;
        volumes.retain(|volume| is_random_name(&volume.name) && volume.is_plain() && has_mark(&volume.mountpoint));
        Ok(volumes)
    }

    /// The filter keeps dockerd from asking volume plug-ins, which may hang.
    async fn list_local_volumes(&self) -> Result<Vec<DockerVolume>, DockerError> {
        let filter = escape(&json!({"driver": ["local"]}).to_string());
        DockerVolume::list(&self.docker, &format!("?filters={filter}")).await
    }

    /// Creates each of these marked volumes again, unless a container other than the `ended` ones has it.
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
                    self.shared.released.notify_one();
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

        let mut labels = volume.labels.clone().unwrap_or_default();
        labels.remove(ANONYMOUS_LABEL);
        let helper = self
            .create_volume(&format!("{HELPER_PREFIX}{}", volume.name), &labels)
            .await?;
        move_directory(volume.mountpoint.clone(), helper.mountpoint.with_file_name(PARKED)).await?;

        for user in users {
            self.remove(&user).await?;
            // The next sweep removes the container's own files.
            self.shared.released.notify_one();
        }
        Ok(())
    }

    /// Steps 3 and 4, for every helper volume. Each step may be repeated.
    async fn restore_parked(&self) -> anyhow::Result<()> {
        for helper in self.list_local_volumes().await? {
            let name = helper.name.strip_prefix(HELPER_PREFIX);
            let Some(name) = name.filter(|name| is_random_name(name)) else {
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

    /// Returns the volume as it is if it exists already.
    async fn create_volume(&self, name: &str, labels: &BTreeMap<String, String>) -> Result<DockerVolume, DockerError> {
        let body = json!({"Name": name, "Driver": "local", "Labels": labels});
        self.docker.post("/volumes/create", &body).await
    }

    async fn delete_unless_used(&self, name: &str) -> Result<(), DockerError> {
        match self.docker.delete(&format!("/volumes/{name}")).await {
            Err(e) if e.has_status(404) || e.has_status(409) => Ok(()),
            deleted => deleted,
        }
    }
}
