//! Opens and wipes the Raft log and its key.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use model::{ApiError, Intent, intent::Role};
use netd_config::Config;
use netd_identity::{LOG_KEY, Vault};
use netd_manager::{
    FirstCommand, RaftTransport,
    store::{RaftSender, Store, StoreError},
};
use netd_raft::{log::LogError, node::RaftNodeError};

use crate::intent_file;

/// Records the log's directory, to distinguish a changed `log_dir` from a lost log.
const LOG_DIR_FILE: &str = "log-dir";

/// An open log, and where its messages to other managers will go.
pub(crate) struct OpenLog {
    pub(crate) store: Store,
    pub(crate) transport: Arc<OnceLock<RaftTransport>>,
}

/// Opens the local log, or creates it with `first` for a new cluster. Returns `None` if this node has no manager state.
///
/// Sets a damaged log aside if other managers exist. This node then copies theirs as a new voter.
pub(crate) async fn open_log(
    config: &Config,
    vault: &Vault,
    first: Option<FirstCommand>,
) -> Result<Option<OpenLog>, ApiError> {
    let dir = config.log_dir();
    let state_dir = config.node.state_dir.clone();
    ensure_not_moved(&state_dir, &dir)?;
    let key = log_key(vault)?;
    let (transport, send) = deferred_transport();

    let opened = netd_support::sync::spawn_blocking(move || match first {
        Some(first) => Store::create_with(&dir, key, first.commands, send).map(Some),
        None => Store::open(&dir, key, send).or_else(|e| match e {
            StoreError::Manager(RaftNodeError::Log(LogError::Damaged { .. })) if has_other_managers(&state_dir) => {
                tracing::error!("{e}; continuing without it: the other managers have the same log, and will send it");
                set_aside_damaged(&dir).map(|()| None)
            }
            e => Err(e),
        }),
    });

    match opened.await.map_err(|e| ApiError::internal("the log", e))? {
        Ok(Some(store)) => {
            record_dir(config)?;
            Ok(Some(OpenLog { store, transport }))
        }
        Ok(None) => Ok(None),
        Err(e) => Err(ApiError::internal("the log", e)),
    }
}

/// Records the log's directory.
fn record_dir(config: &Config) -> Result<(), ApiError> {
    let file = config.node.state_dir.join(LOG_DIR_FILE);
    let dir = config.log_dir();
    let text = dir.as_os_str().as_encoded_bytes();
    if std::fs::read(&file).is_ok_and(|old| old == text) {
        return Ok(());
    }
    netd_config::write_atomic(&file, text, 0o600)
        .map_err(|e| ApiError::internal(&format!("cannot save the log's location in {}", file.display()), e))
}

/// Refuses a `log_dir` that does not contain the existing log. Otherwise this node would start an empty log or, as the
/// only manager, have none.
fn ensure_not_moved(state_dir: &Path, dir: &Path) -> Result<(), ApiError> {
    let last = std::fs::read(state_dir.join(LOG_DIR_FILE)).map(|text| PathBuf::from(OsString::from_vec(text)));
    let last = last.unwrap_or_else(|_| state_dir.join("raft"));
    if last == dir || !holds_log(&last) || holds_log(dir) {
        return Ok(());
    }

    let last = last.display();
    let dir = dir.display();
    Err(ApiError::new(
        model::Code::Conflict,
        format!("[cluster] log_dir is {dir}, and this manager's log is in {last}"),
        format!("move the folder {last} to {dir} and start netd again, or set log_dir = \"{last}\""),
    )
    .because("wrong_state")
    .about("node", "self"))
}

fn holds_log(dir: &Path) -> bool {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files
        .into_iter()
        .any(|file| file.file_name().as_encoded_bytes().starts_with(b"log-"))
}

/// Replaces any existing log with an empty one. `id` must never have voted.
pub(crate) async fn create_empty_log(config: &Config, vault: &Vault, id: u64) -> Result<OpenLog, ApiError> {
    wipe_log(config, vault)?;
    let dir = config.log_dir();
    let key = log_key(vault)?;
    let (transport, send) = deferred_transport();
    let created = netd_support::sync::spawn_blocking(move || Store::join(&dir, key, id, send));
    let store = created.await.map_err(|e| ApiError::internal("the log", e))?;
    let store = store.map_err(|e| ApiError::internal("the log", e))?;
    record_dir(config)?;
    Ok(OpenLog { store, transport })
}

/// Deletes the log and its key, after a demotion or before a fresh start.
pub(crate) fn wipe_log(config: &Config, vault: &Vault) -> Result<(), ApiError> {
    Store::wipe(&config.log_dir()).map_err(|e| ApiError::internal("the old log cannot be wiped", e))?;
    let _ = std::fs::remove_file(config.node.state_dir.join(LOG_DIR_FILE));
    Ok(vault.remove(LOG_KEY)?)
}

/// A sender for Raft messages, and the cell in which to install its transport later.
fn deferred_transport() -> (Arc<OnceLock<RaftTransport>>, RaftSender) {
    let transport: Arc<OnceLock<RaftTransport>> = Arc::default();
    let send: RaftSender = Box::new({
        let transport = transport.clone();
        move |message| {
            if let Some(peers) = transport.get() {
                peers.send(message);
            }
        }
    });
    (transport, send)
}

/// Whether the last view names managers beside this node.
fn has_other_managers(state_dir: &Path) -> bool {
    let count_managers = |intent: &Intent| intent.nodes.values().filter(|node| node.role == Role::Manager).count();
    intent_file::read(state_dir).is_some_and(|intent| count_managers(&intent) > 1)
}

/// Renames a damaged log instead of deleting it, so that an operator can inspect it.
fn set_aside_damaged(dir: &std::path::Path) -> Result<(), StoreError> {
    let mut aside = dir.as_os_str().to_owned();
    aside.push(".damaged");
    let aside = std::path::PathBuf::from(aside);
    let moved = match std::fs::remove_dir_all(&aside) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e),
        _ => std::fs::rename(dir, &aside),
    };
    moved.map_err(|source| StoreError::Folder {
        dir: aside.display().to_string(),
        source,
    })
}

/// The key that encrypts log records. Created once and stored beside the node's key.
pub(crate) fn log_key(vault: &Vault) -> Result<[u8; 32], ApiError> {
    match vault.read(LOG_KEY)? {
        Some(bytes) => bytes
            .try_into()
            .map_err(|_| ApiError::internal("the log's key", format!("{LOG_KEY} is not 32 bytes long"))),
        None => {
            let key: [u8; 32] = netd_identity::random()?;
            vault.write(LOG_KEY, &key)?;
            Ok(key)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_is_elsewhere_is_not_taken_for_none() {
        let state = std::env::temp_dir().join(format!("netd-log-place-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&state);
        let old = state.join("raft");
        let new = state.join("fast");
        std::fs::create_dir_all(&old).unwrap();
        ensure_not_moved(&state, &new).unwrap();
        std::fs::write(old.join("log-0000000000000001"), b"").unwrap();
        let e = ensure_not_moved(&state, &new).unwrap_err();
        assert!(e.message.contains("raft") && e.message.contains("fast"), "{e:?}");
        assert!(e.hint.contains("move the folder"), "{e:?}");
        ensure_not_moved(&state, &old).unwrap();
        // Move it as the error advises, then move it again.
        std::fs::rename(&old, &new).unwrap();
        ensure_not_moved(&state, &new).unwrap();
        std::fs::write(state.join(LOG_DIR_FILE), new.as_os_str().as_encoded_bytes()).unwrap();
        ensure_not_moved(&state, &state.join("other")).unwrap_err();
        // A lost log is not a moved one; the other managers have a copy.
        std::fs::remove_dir_all(&new).unwrap();
        ensure_not_moved(&state, &state.join("other")).unwrap();
        std::fs::remove_dir_all(&state).unwrap();
    }
}
