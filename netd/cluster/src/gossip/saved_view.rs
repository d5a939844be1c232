//! The state that a restarted daemon resumes from. It is stored with postcard, so the order of fields must stay.

use std::collections::BTreeMap;

use model::{api::NodeHealth, ids::NodeId};
use serde::{Deserialize, Serialize};

use crate::membership::MemberState;

/// The last view.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SavedView {
    /// Members that SWIM considered alive.
    pub members: Vec<MemberState>,
    pub health: BTreeMap<NodeId, NodeHealth>,
    /// Encoded rows, tombstones included.
    pub rows: Vec<u8>,
    /// Whether each peer answered through WireGuard. Stored after the rest, where older releases do not read.
    #[serde(skip)]
    pub tunnels: BTreeMap<NodeId, bool>,
    /// So many of the first rows have had their signatures checked. A disk that cannot rule out damage returns 0.
    #[serde(skip)]
    pub verified: usize,
}
