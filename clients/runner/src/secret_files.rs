//! The secrets and configs of tasks, as files on a tmpfs that only root may enter.
//!
//! Each task has a folder there. It outlives netd-run and the task's restarts, which therefore need no manager.
//! The exception is a template that contains the id of the *run*, one start of a container. Such files are
//! fetched anew for each start.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use model::{
    ApiError, EndpointId,
    api::{Assignment, Payload, TaskFiles},
    spec::{Mount, MountKind},
};
use netd_client::Client;
use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
    sys::statfs::{TMPFS_MAGIC, statfs},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

/// Name of the tmpfs in the state folder.
pub(crate) const FOLDER: &str = "secrets";
/// The file with a task's [`PreparedFiles`]. It is written last, so a folder without a valid one is incomplete.
const MANIFEST: &str = "manifest";
/// How long a start waits for a manager before it reports the delay and checks that it is still wanted.
const FETCH_RETRY_PERIOD: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Most requests in flight. A manager serves few for each node.
const MAX_CONCURRENT_FETCHES: usize = 8;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PreparedFiles {
    /// A read-only bind mount for each file.
    pub(crate) mounts: Vec<Mount>,
    /// The user and the group of each file, as ids inside the task.
    #[serde(default)]
    pub(crate) owners: BTreeMap<PathBuf, (u32, u32)>,
    pub(crate) registry_auth: Option<Payload>,
    /// See [`origin`].
    origin: Value,
    /// The only run for which the files are valid; `None` if they serve every run.
    #[serde(default)]
    run: Option<String>,
}

#[derive(Debug)]
pub(crate) struct PrepareError {
    pub(crate) why: String,
    pub(crate) retryable: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct SecretFiles {
    folder: PathBuf,
    client: Client,
    permits: Arc<Semaphore>,
}

/// The parts of an assignment that decide its files. A task may get a new generation and keep running.
fn origin(task: &Assignment) -> Value {
    json!([
        task.identity,
        task.env,
        task.run.secrets,
        task.run.configs,
        task.run.registry_secret
    ])
}

impl SecretFiles {
    pub(crate) fn new(state_dir: &Path, client: Client) -> SecretFiles {
        SecretFiles {
            folder: state_dir.join(FOLDER),
            client,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_FETCHES)),
        }
    }

    /// Fetches and writes a task's files, unless an earlier start has.
    pub(crate) async fn prepare(&self, task: &Assignment, run: Option<String>) -> Result<PreparedFiles, PrepareError> {
        if task.run.secrets.is_empty() && task.run.configs.is_empty() && task.run.registry_secret.is_none() {
            return Ok(PreparedFiles::default());
        }
        if let Some(cached) = self
            .cached(task)
            .filter(|cached| cached.run.is_none() || cached.run == run)
        {
            return Ok(cached);
        }

        let (files, run) = self.fetch_for_run(task, run).await.map_err(|e| PrepareError {
            why: format!("cannot fetch its secrets and configs: {e}"),
            retryable: e.retryable,
        })?;

        self.write(task, files, run).map_err(|e| {
            self.remove(&task.id);
            let why = format!(
                "cannot put its secrets and configs on a tmpfs at {}: {e}",
                self.folder.display()
            );
            PrepareError { why, retryable: false }
        })
    }

    /// Returns the files of an earlier start, if they are complete and still match the assignment.
    fn cached(&self, task: &Assignment) -> Option<PreparedFiles> {
        let manifest = fs::read(self.folder.join(task.id.as_str()).join(MANIFEST)).ok()?;
        let cached: PreparedFiles = serde_json::from_slice(&manifest).ok()?;
        let is_complete = cached.mounts.iter().all(|mount| Path::new(&mount.source).is_file());
        (is_complete && cached.origin == origin(task)).then_some(cached)
    }

    /// Fetches the task's files. Also returns `run` if they are valid for that run only.
    ///
    /// The first request names no run. Its response says whether a template needs the run's id.
    async fn fetch_for_run(
        &self,
        task: &Assignment,
        run: Option<String>,
    ) -> Result<(TaskFiles, Option<String>), ApiError> {
        let files = self.fetch(task, None).await?;
        if !files.per_run {
            return Ok((files, None));
        }
        Ok((self.fetch(task, run.as_deref()).await?, run))
    }

    async fn fetch(&self, task: &Assignment, run: Option<&str>) -> Result<TaskFiles, ApiError> {
        let run = run.map(|id| format!("&run={id}")).unwrap_or_default();
        let path = format!("/v1/tasks/{}/files?generation={}{run}", task.id, task.generation);
        let deadline = Instant::now() + FETCH_RETRY_PERIOD;
        let _permit = self.permits.acquire().await;
        loop {
            match self.client.get(&path).await {
                Err(e) if e.retryable && Instant::now() < deadline => sleep(RETRY_DELAY).await,
                answer => return answer,
            }
        }
    }

    /// Replaces the task's files. This touches only memory, so it runs on the runtime's only thread. That also
    /// keeps two tasks from mounting the tmpfs at once.
    fn write(&self, task: &Assignment, fetched: TaskFiles, run: Option<String>) -> io::Result<PreparedFiles> {
        self.ensure_tmpfs()?;
        self.remove(&task.id);
        let folder = self.folder.canonicalize()?.join(task.id.as_str());
        fs::create_dir(&folder)?;

        let mut mounts = Vec::new();
        let mut owners = BTreeMap::new();
        for (number, wanted) in fetched.files.into_iter().enumerate() {
            let source = folder.join(number.to_string());
            let mut file = File::create_new(&source)?;
            file.write_all(&wanted.data.0)?;
            fchown(&file, Some(wanted.uid), Some(wanted.gid))?;
            file.set_permissions(Permissions::from_mode(wanted.mode))?;
            owners.insert(source.clone(), (wanted.uid, wanted.gid));
            mounts.push(Mount {
                kind: MountKind::Bind,
                source: source.display().to_string(),
                target: wanted.path,
                read_only: true,
                ..Mount::default()
            });
        }

        let prepared = PreparedFiles {
            mounts,
            owners,
            registry_auth: fetched.registry_auth,
            origin: origin(task),
            run,
        };
        fs::write(folder.join(MANIFEST), serde_json::to_vec(&prepared)?)?;
        Ok(prepared)
    }

    /// Replaces the content of the file that a running task sees at `path`. Writes in place, since the task's mount
    /// holds the inode.
    pub(crate) fn rewrite(&self, id: &EndpointId, path: &str, content: &[u8]) -> io::Result<()> {
        let cached: PreparedFiles = serde_json::from_slice(&fs::read(self.folder.join(id.as_str()).join(MANIFEST))?)?;
        let mount = cached
            .mounts
            .iter()
            .find(|mount| mount.target == path)
            .ok_or(io::ErrorKind::NotFound)?;

        let mut file = File::options().write(true).open(&mount.source)?;
        file.write_all(content)?;
        file.set_len(content.len() as u64)
    }

    /// Mounts the tmpfs unless it is there. That of `/run` would not do: it may be swapped out, and often forbids
    /// scripts.
    fn ensure_tmpfs(&self) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let mounted = fs::metadata(&self.folder)?.dev() != fs::metadata(self.folder.join(".."))?.dev();
        if mounted && statfs(&self.folder)?.filesystem_type() == TMPFS_MAGIC {
            return Ok(());
        }

        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        let mount_with = |options: &str| mount(Some("netd-secrets"), &self.folder, Some("tmpfs"), flags, Some(options));
        Ok(match mount_with("mode=0700,noswap") {
            // `noswap` came with Linux 6.4.
            Err(Errno::EINVAL) => mount_with("mode=0700"),
            result => result,
        }?)
    }

    pub(crate) fn remove(&self, id: &EndpointId) {
        if let Err(e) = fs::remove_dir_all(self.folder.join(id.as_str()))
            && e.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!("{id}: cannot remove its secrets and configs: {e}");
        }
    }

    /// Removes the files of all other tasks, which a killed netd-run or a failed removal has left.
    pub(crate) fn sweep(&self, living: &BTreeSet<&EndpointId>) {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<EndpointId>().ok());
        ids.filter(|id| !living.contains(id)).for_each(|id| self.remove(&id));
    }
}
