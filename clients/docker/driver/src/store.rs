//! Keeps the driver's records of addresses and endpoints in a JSON file, so that they survive its restart.
//!
//! dockerd does not replay its calls to a restarted driver, so each change is saved before the call is answered.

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
use netd_util::{IgnorePoison, shell::Word};
use serde::{Deserialize, Serialize};

/// The prefix of the ids that the driver's endpoints have in netd.
pub(crate) const ENDPOINT_ID_PREFIX: &str = "docker-";
const SHORT_ID_LENGTH: usize = 12;

/// Returns netd's id for an endpoint of Docker.
pub(crate) fn endpoint_id(docker_id: &str) -> String {
    ENDPOINT_ID_PREFIX
        .chars()
        .chain(docker_id.chars().filter(char::is_ascii_hexdigit).take(SHORT_ID_LENGTH))
        .collect()
}

/// Returns the distance between `since` and now, so that records still expire after the clock has jumped back.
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

/// The attachment of one container to one network.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    pub(crate) stage: Stage,
    pub(crate) since: SystemTime,
    pub(crate) network: Name,
    /// Docker's id of the network.
    pub(crate) docker_network: String,
    pub(crate) address: Ipv4Addr,
    /// The service of which the container is a backend.
    pub(crate) service: Option<Name>,
    /// Path of the container's namespace; empty before `Join`.
    pub(crate) sandbox: PathBuf,
    /// The container's name when `aliases` were read.
    pub(crate) container: Option<String>,
    pub(crate) aliases: Aliases,
    /// The container's `--dns` servers. `None` until they are read. A stored record may lack them.
    #[serde(default)]
    pub(crate) dns: Option<Vec<std::net::IpAddr>>,
    /// Whether netd has been given `dns`. Its view of an endpoint does not show them.
    #[serde(default)]
    pub(crate) is_dns_sent: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    /// dockerd has called `CreateEndpoint`, but not yet `Join`.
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
    /// Loads the records, and locks the directory against a second driver.
    pub(crate) fn open(directory: &Path) -> anyhow::Result<Store> {
        let lock = fs::create_dir_all(directory)
            .and_then(|()| File::create(directory.join("lock")))
            .with_context(|| format!("cannot write to {}; hint: run as root", directory.display()))?;
        lock.try_lock()
            .with_context(|| format!("another netd-docker-driver uses {}", directory.display()))?;

        let file = directory.join("state.json");
        let state = match fs::read(&file) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => State::default(),
            read => read
                .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
                .with_context(|| format!("cannot read {file}; try: rm {file}", file = Word(file.display())))?,
        };
        Ok(Store {
            file,
            state: Mutex::new(state),
            _lock: lock,
        })
    }

    pub(crate) fn read<T>(&self, reader: impl FnOnce(&State) -> T) -> T {
        reader(&self.state.lock().ignore_poison())
    }

    pub(crate) fn endpoint(&self, id: &str) -> Option<Endpoint> {
        self.read(|state| state.endpoints.get(id).cloned())
    }

    /// Changes the records and saves them. The change stays in memory even if the write fails, so that removals
    /// work on a full disk.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> Result<T, ApiError> {
        let mut state = self.state.lock().ignore_poison();
        let result = change(&mut state);
        self.save(&state).map(|()| result).map_err(|e| {
            let file = self.file.display();
            ApiError::new(
                Code::Internal,
                format!("cannot write {file}: {e}"),
                format!("df {}", Word(&file)),
            )
        })
    }

    /// Changes an endpoint unless it is deleted.
    pub(crate) fn update(&self, id: &str, change: impl FnOnce(&mut Endpoint)) -> Result<(), ApiError> {
        self.change(|state| {
            if let Some(endpoint) = state
                .endpoints
                .get_mut(id)
                .filter(|endpoint| endpoint.stage != Stage::Deleted)
            {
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
