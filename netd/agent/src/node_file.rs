//! `node.json`: this node's address, and the record that it encrypts.
//!
//! An older netd would rebuild the plain tunnel. It cannot start without this file, and cannot read one with the record.

use std::{io, path::Path, sync::Mutex};

use model::encryption::EncryptionPhase;
use netd_util::IgnorePoison;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

const FILE: &str = "node.json";
/// Older releases expect a number as `port`, and quote this text in their error.
const REFUSAL: &str = "this node encrypts its tunnel, which needs netd 0.3 or newer";

/// The agent writes the address, and the reconciler the record.
static WRITING: Mutex<()> = Mutex::new(());

/// The phase that this node entered at a revision. The saved intent may be older.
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
    pub fn parse(bytes: &[u8]) -> serde_json::Result<NodeFile> {
        let whole: Value = serde_json::from_slice(bytes)?;
        if whole.get("encryption").is_some() {
            return serde_json::from_value(whole);
        }
        Ok(NodeFile {
            address: whole,
            encryption: None,
        })
    }

    fn read(state_dir: &Path) -> io::Result<NodeFile> {
        Ok(NodeFile::parse(&std::fs::read(state_dir.join(FILE))?)?)
    }

    fn write(self, state_dir: &Path) -> io::Result<()> {
        let whole = match self.encryption {
            Some(record) => json!({"port": REFUSAL, "encryption": record, "address": self.address}),
            None => self.address,
        };
        netd_config::write_atomic(&state_dir.join(FILE), &serde_json::to_vec(&whole)?, 0o600)
    }
}

pub(crate) fn address<T: DeserializeOwned>(state_dir: &Path) -> io::Result<T> {
    Ok(serde_json::from_value(NodeFile::read(state_dir)?.address)?)
}

pub(crate) fn save_address(state_dir: &Path, address: &impl Serialize) -> io::Result<()> {
    let _turn = WRITING.lock().ignore_poison();
    let file = NodeFile {
        address: serde_json::to_value(address)?,
        encryption: encryption(state_dir),
    };
    // Every start saves the address, also on a full disk.
    if NodeFile::read(state_dir).is_ok_and(|saved| saved.address == file.address) {
        return Ok(());
    }
    file.write(state_dir)
}

/// An unreadable file has no record. netd does not start with one.
pub fn encryption(state_dir: &Path) -> Option<EncryptionRecord> {
    NodeFile::read(state_dir).ok()?.encryption
}

pub fn save_encryption(state_dir: &Path, record: Option<EncryptionRecord>) -> io::Result<()> {
    let _turn = WRITING.lock().ignore_poison();
    let mut file = NodeFile::read(state_dir)?;
    file.encryption = record;
    file.write(state_dir)
}
