//! The state of gossip on disk.
//!
//! A restarted daemon resumes from it. With an empty view, it would withdraw the routes and backends of all other
//! nodes from the kernel until it had heard from them again.

use std::collections::BTreeMap;

use model::{api::NodeHealth, ids::NodeId};
use serde::{Deserialize, Serialize};

use crate::membership::MemberState;

/// A snapshot of members, health and rows. It is stored with postcard, so the order of fields must stay.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SavedView {
    /// Members that SWIM considered alive.
    pub members: Vec<MemberState>,
    pub health: BTreeMap<NodeId, NodeHealth>,
    /// Encoded rows, tombstones included.
    pub rows: Vec<u8>,
    /// Whether each peer answered through WireGuard. The daemon appends this after the serialized fields.
    /// A stored view may lack it.
    #[serde(skip)]
    pub tunnels: BTreeMap<NodeId, bool>,
    /// The number of leading `rows` whose signatures were checked before saving. The loader sets 0 if the file's
    /// checksum is missing or wrong, so that all are checked again.
    #[serde(skip)]
    pub verified: usize,
}
