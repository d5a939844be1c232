//! The driver's records. dockerd repeats no call, so each is saved before its answer.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Mutex,
    time::{Duration, SystemTime},
};

use anyhow::Context;
use model::{ApiError, Code, Name, api::Reservation, row::Aliases};
use netd_util::IgnorePoison;
use serde::{Deserialize, Serialize};

/// Begins the ids of the driver's endpoints in netd.
pub(crate) const PREFIX: &str = "docker-";

/// netd's id for an endpoint of Docker.
pub(crate) fn endpoint_id(of_docker: &str) -> String {
    PREFIX
        .chars()
        .chain(of_docker.chars().filter(char::is_ascii_hexdigit).take(12))
        .collect()
}

pub(crate) fn age(since: SystemTime) -> Duration {
    since.elapsed().unwrap_or_else(|e| e.duration())
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct State {
    /// Oldest first.
    pub(crate) offers: Vec<Offer>,
    /// By netd's id.
    pub(crate) endpoints: BTreeMap<String, Endpoint>,
}

/// Addresses that Docker has requested, but not yet given to an endpoint.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) network: Name,
    pub(crate) reservation: Reservation,
    pub(crate) since: SystemTime,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    pub(crate) stage: Stage,
    pub(crate) since: SystemTime,
    pub(crate) network: Name,
    /// Docker's id of the network.
    pub(crate) docker_network: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) service: Option<Name>,
    /// Path of the container's namespace; empty before `Join`.
    pub(crate) sandbox: PathBuf,
    /// The container's name when `aliases` were read.
    pub(crate) container: Option<String>,
    pub(crate) aliases: Aliases,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    Created,
    /// The first attempt to attach is under way. The namespace may not exist yet.
    Joining,
    /// netd should have the endpoint.
    Joined,
    /// The record stays until netd has removed the endpoint.
    Deleted,
}

pub(crate) struct Store {
    file: PathBuf,
    state: Mutex<State>,
    _lock: File,
}

impl Store {
    pub(crate) fn open(folder: &Path) -> anyhow::Result<Store> {
        let lock = fs::create_dir_all(folder)
            .and_then(|()| File::create(folder.join("lock")))
            .with_context(|| format!("cannot write to {}; hint: run as root", folder.display()))?;
        lock.try_lock()
            .with_context(|| format!("another netd-docker-driver uses {}", folder.display()))?;
        let file = folder.join("state.json");
        let state = match fs::read(&file) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => State::default(),
            read => read
                .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
                .with_context(|| format!("cannot read {0}; try: rm {0}", file.display()))?,
        };
        Ok(Store {
            file,
            state: Mutex::new(state),
            _lock: lock,
        })
    }

    pub(crate) fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.state.lock().ignore_poison())
    }

    pub(crate) fn endpoint(&self, id: &str) -> Option<Endpoint> {
        self.read(|state| state.endpoints.get(id).cloned())
    }

    /// The change stays in memory even if the write fails, so that removals work on a full disk.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> Result<T, ApiError> {
        let mut state = self.state.lock().ignore_poison();
        let result = change(&mut state);
        self.save(&state).map(|()| result).map_err(|e| {
            let file = self.file.display();
            ApiError::new(
                Code::Internal,
                format!("cannot write {file}: {e}"),
                format!("df {file}"),
            )
        })
    }

    /// Changes an endpoint unless it is deleted.
    pub(crate) fn update(&self, id: &str, change: impl FnOnce(&mut Endpoint)) -> Result<(), ApiError> {
        self.change(|state| {
            if let Some(endpoint) = state.endpoints.get_mut(id).filter(|e| e.stage != Stage::Deleted) {
                change(endpoint);
            }
        })
    }

    fn save(&self, state: &State) -> io::Result<()> {
        let temporary = self.file.with_extension("new");
        fs::write(&temporary, serde_json::to_vec(state)?)?;
        fs::rename(temporary, &self.file)
    }
}
