//! Reads and writes `node.json`, which holds this node's address settings and whether it encrypts its tunnel.
//!
//! Without encryption, the file is just the address settings. With it, the file has a form that a netd without
//! encryption cannot parse, so that it fails to start instead of rebuilding the unencrypted tunnel.

use std::{io, path::Path, sync::Mutex};

use model::encryption::EncryptionPhase;
use netd_util::IgnorePoison;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

const FILE: &str = "node.json";
/// Stands in place of the number `port`. A netd without encryption quotes it in its error.
const DOWNGRADE_MESSAGE: &str = "this node encrypts its tunnel, which needs netd 0.3 or newer";

/// Serialises updates, because the agent writes the address while the reconciler writes the encryption record.
static WRITE_LOCK: Mutex<()> = Mutex::new(());

/// The encryption phase that this node entered at a revision of the cluster state. The copy of that state on
/// disk may be older.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionRecord {
    pub cluster: String,
    pub revision: u64,
    pub phase: EncryptionPhase,
}

#[derive(Deserialize)]
pub struct NodeFile {
    address: Value,
    encryption: Option<EncryptionRecord>,
}

impl NodeFile {
    /// Parses either form of the file.
    pub fn parse(bytes: &[u8]) -> serde_json::Result<NodeFile> {
        let document: Value = serde_json::from_slice(bytes)?;
        if document.get("encryption").is_some() {
            return serde_json::from_value(document);
        }
        Ok(NodeFile {
            address: document,
            encryption: None,
        })
    }

    fn read(state_dir: &Path) -> io::Result<NodeFile> {
        Ok(NodeFile::parse(&std::fs::read(state_dir.join(FILE))?)?)
    }

    fn write(self, state_dir: &Path) -> io::Result<()> {
        let document = match self.encryption {
            Some(record) => json!({"port": DOWNGRADE_MESSAGE, "encryption": record, "address": self.address}),
            None => self.address,
        };
        netd_config::write_atomic(&state_dir.join(FILE), &serde_json::to_vec(&document)?, 0o600)
    }
}

pub(crate) fn address<T: DeserializeOwned>(state_dir: &Path) -> io::Result<T> {
    Ok(serde_json::from_value(NodeFile::read(state_dir)?.address)?)
}

/// Saves the address settings, and keeps the encryption record.
pub(crate) fn save_address(state_dir: &Path, address: &impl Serialize) -> io::Result<()> {
    let _guard = WRITE_LOCK.lock().ignore_poison();
    let file = NodeFile {
        address: serde_json::to_value(address)?,
        encryption: encryption(state_dir),
    };
    // Skip a needless write: every start saves the address, and netd must also start on a full disk.
    if NodeFile::read(state_dir).is_ok_and(|saved| saved.address == file.address) {
        return Ok(());
    }
    file.write(state_dir)
}

/// Reads the encryption record. An unreadable file yields `None`, but netd does not start with such a file.
pub fn encryption(state_dir: &Path) -> Option<EncryptionRecord> {
    NodeFile::read(state_dir).ok()?.encryption
}

/// Saves or removes the encryption record, and keeps the address settings.
pub fn save_encryption(state_dir: &Path, record: Option<EncryptionRecord>) -> io::Result<()> {
    let _guard = WRITE_LOCK.lock().ignore_poison();
    let mut file = NodeFile::read(state_dir)?;
    file.encryption = record;
    file.write(state_dir)
}
