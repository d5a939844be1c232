//! [`Engine`], the handle to Docker and to the state that all containers of this node share.
//!
//! The sibling modules add most of its methods. Whoever uses a container holds a [`Claim`] on its name. A
//! background *sweep* removes unclaimed containers, except the *history*: a few ended ones for each task.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    hash::{BuildHasher, RandomState},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

use model::{
    Name,
    api::{ContainerHealth, container_health_folder},
    problem::{Cause, Problem},
};
use netd_client::Client;
use netd_support::{problems::Reporter, sync::watch};
use netd_util::IgnorePoison;
use tokio::{
    sync::{Notify, OnceCell, RwLock, Semaphore},
    time::Instant,
};

use super::{
    forgotten,
    runtime::EngineInfo,
    volume_mark::{self, VolumeRemoval},
};
use crate::{
    docker::{Docker, DockerError},
    image_store::Archives,
};

/// The label that marks this netd-run's containers. Its value is the state folder.
pub(super) const OWNER_LABEL: &str = "netd.runner";
/// Pause before a call is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long Docker may be away before other nodes take the tasks that wait for it. Covers a boot or an upgrade.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Most containers that start at once.
const MAX_CONCURRENT_STARTS: usize = 16;
/// Longest wait of the sweep for netd.
const NETD_TIMEOUT: Duration = Duration::from_secs(2);

/// A service's name and id.
pub(super) type ServiceKey = (Name, String);

/// The host's Docker engine, which may be absent.
#[derive(Debug, Clone)]
pub(crate) struct Engine {
    pub(super) docker: Docker,
    pub(super) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(super) struct Shared {
    /// The value of [`OWNER_LABEL`].
    pub(super) owner: String,
    /// Holds a folder for each container.
    pub(super) folder: PathBuf,
    /// A pull fails after this long without progress.
    pub(super) pull_timeout: Duration,
    /// The socket of netd-docker-api, which may be absent.
    pub(super) api_socket: PathBuf,
    /// Holds a file with the health of each container, for netd-docker-api.
    pub(super) health_folder: PathBuf,
    pub(super) netd: Client,
    /// The names of the paused containers.
    pub(super) paused: watch::Sender<Vec<String>>,
    /// Limits the concurrent starts.
    pub(super) start_permits: Semaphore,
    /// Wakes the sweep when a container may have become removable.
    pub(super) released: Notify,
    /// Admits one sweep at a time.
    sweep_lock: tokio::sync::Mutex<()>,
    /// Wakes [`Engine::follow_register`].
    pub(super) volumes_reported: Notify,
    /// Keeps the users of volumes and the sweep apart. The cell is set while no directory is known to be parked.
    pub(super) volume_lock: Arc<RwLock<OnceCell<()>>>,
    state: Mutex<EngineState>,
    /// Reports that Docker does not answer, or refuses the sweep.
    pub(super) maintenance_failure: Reporter,
    /// Reports the problems of claimed containers, by their names.
    container_failures: Reporter,
    archives: Archives,
}

#[derive(Debug, Default)]
pub(super) struct EngineState {
    /// The cache of [`Engine::info`].
    pub(super) info: Option<EngineInfo>,
    /// Whether Docker has ever answered this netd-run.
    pub(super) has_answered: bool,
    /// When the current series of failed pings began.
    pub(super) unreachable_since: Option<Instant>,
    /// Names of the containers in use.
    pub(super) claimed: BTreeSet<String>,
    /// One lock for each image that is being pulled. It holds the start of the last pull, so that a waiting task can
    /// skip its own if one began after it asked. The reference is weak so that the lock goes with its last user.
    pub(super) pulls: BTreeMap<String, Weak<tokio::sync::Mutex<Option<Instant>>>>,
    /// When any pull last received or unpacked data.
    pub(super) last_transfer: Option<Instant>,
    /// The most containers to keep for each task; `None` until an assignment names it.
    pub(super) history_limit: Option<u64>,
    /// Whether any volume needs [the holder](super::volume_holder).
    pub(super) has_holder: bool,
    /// The services that have only ended containers here.
    pub(super) dormant: BTreeSet<ServiceKey>,
    /// Caches the successful checks that an image contains a task's program and accounts, since each check has to
    /// create a container. An entry is the image's id followed by what was required of it.
    pub(super) passed_checks: BTreeSet<String>,
}

/// Keeps a container. Once this is dropped, the sweep removes it unless it joins the history.
#[derive(Debug)]
pub(crate) struct Claim {
    engine: Engine,
    pub(crate) name: String,
}

impl Claim {
    /// The health that an earlier run has published.
    pub(crate) fn health(&self) -> Option<ContainerHealth> {
        self.engine.read_health(&self.name)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.engine.state().claimed.remove(&self.name);
        self.engine.shared.container_failures.set_for(&self.name, None);
        self.engine.shared.released.notify_one();
    }
}

impl Engine {
    pub(crate) fn new(
        docker: Docker,
        state_dir: &Path,
        pull_timeout: Duration,
        netd_socket: &Path,
        archives: Archives,
    ) -> io::Result<Engine> {
        let state_dir = fs::canonicalize(state_dir)?;
        let shared = Arc::new(Shared {
            owner: state_dir.display().to_string(),
            folder: state_dir.join("containers"),
            pull_timeout,
            api_socket: std::path::absolute(netd_socket.with_file_name("docker.sock"))?,
            health_folder: container_health_folder(netd_socket.parent().unwrap_or(netd_socket)),
            netd: Client::new(netd_socket).with_timeout(NETD_TIMEOUT),
            paused: watch::Sender::default(),
            start_permits: Semaphore::new(MAX_CONCURRENT_STARTS),
            released: Notify::new(),
            sweep_lock: tokio::sync::Mutex::default(),
            volumes_reported: Notify::new(),
            volume_lock: Arc::default(),
            state: Mutex::default(),
            maintenance_failure: Reporter::new(Cause::Runner),
            container_failures: Reporter::new(Cause::Tasks),
            archives,
        });
        Ok(Engine { docker, shared })
    }

    pub(crate) fn docker(&self) -> &Docker {
        &self.docker
    }

    pub(crate) fn archives(&self) -> &Archives {
        &self.shared.archives
    }

    pub(crate) fn request_sweep(&self) {
        self.shared.released.notify_one();
    }

    /// Waits for the end of a running sweep. No other begins while the result exists.
    pub(crate) async fn exclude_sweeps(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.shared.sweep_lock.lock().await
    }

    pub(crate) fn is_claimed(&self, name: &str) -> bool {
        self.state().claimed.contains(name)
    }

    /// Protects the container `name` from the sweep. It need not exist yet.
    pub(crate) fn claim(&self, name: String) -> Claim {
        self.state().claimed.insert(name.clone());
        let engine = self.clone();
        Claim { engine, name }
    }

    /// Claims a name that no earlier container had.
    pub(crate) fn claim_new(&self, purpose: &str) -> Claim {
        let random = RandomState::new().hash_one(purpose) >> 32;
        self.claim(format!("netd-{purpose}-{random:08x}"))
    }

    /// Sets or clears the problem that is reported to netd for a claimed container.
    pub(super) fn set_problem(&self, name: &str, problem: Option<Problem>) {
        // The lock keeps the claim from ending meanwhile, after which nothing would clear the problem.
        let state = self.state();
        if state.claimed.contains(name) {
            self.shared.container_failures.set_for(name, problem);
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, EngineState> {
        self.shared.state.lock().ignore_poison()
    }

    /// The folder of a container's files.
    pub(super) fn folder(&self, name: &str) -> PathBuf {
        self.shared.folder.join(name)
    }

    /// Returns the engine's properties. They are cached while the engine can run tasks, because dockerd executes
    /// several programs for each answer.
    pub(super) async fn info(&self) -> Result<EngineInfo, DockerError> {
        if let Some(info) = self.state().info.clone() {
            return Ok(info);
        }

        let info: EngineInfo = self.docker.for_any_release().get("/info").await?;
        let mut state = self.state();
        state.has_answered = true;
        state.info = info.wrapper_runtime().is_ok().then(|| info.clone());
        Ok(info)
    }

    /// Whether this host has no Docker at all.
    pub(crate) fn is_absent(&self) -> bool {
        !self.state().has_answered && !self.docker.is_installed()
    }

    /// Removes a container with its unnamed volumes, except those that netd keeps. A missing one is no error.
    pub(super) async fn remove(&self, name: &str) -> Result<(), DockerError> {
        let inspected = match self.docker.get(&format!("/containers/{name}/json")).await {
            Ok(inspected) => Some(inspected),
            Err(e @ DockerError::Unreachable(_)) => return Err(e),
            Err(DockerError::Refused { .. }) => None,
        };

        // A container may have processes although Docker believes that it never started.
        if let Some(inspected) = &inspected {
            forgotten::kill_processes(inspected);
        }

        let removal = match inspected {
            Some(inspected) => volume_mark::plan_removal(&inspected),
            // Any of its volumes may be one to keep.
            None => VolumeRemoval::KeepAll,
        };
        let with_volumes = u8::from(matches!(removal, VolumeRemoval::All));
        match self
            .docker
            .delete(&format!("/containers/{name}?force=1&v={with_volumes}"))
            .await
        {
            Err(e) if e.has_status(404) => {}
            removed => removed?,
        }

        let VolumeRemoval::Only(volumes) = removal else {
            return Ok(());
        };
        for volume in volumes {
            if let Err(e) = self.docker.delete(&format!("/volumes/{volume}")).await {
                tracing::warn!("the unnamed volume {volume} of {name} is not removed: {e}");
            }
        }
        Ok(())
    }
}
