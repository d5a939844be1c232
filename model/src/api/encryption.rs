//! Answers about encryption between nodes.

use serde::{Deserialize, Serialize};

use crate::{Name, NodeId, encryption::EncryptionPhase};

/// `GET /v1/cluster/encryption`: the progress of a switch or of a new key, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EncryptionProgress {
    /// Revision that this answer describes.
    pub revision: u64,
    /// Whether the setting or a network asks for encryption.
    pub wanted: bool,
    /// Phase of the cluster.
    pub phase: EncryptionPhase,
    /// The nodes that have not completed this phase.
    pub waits_for: Vec<EncryptionWait>,
}

/// A node that has not completed a phase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EncryptionWait {
    /// Id of the node.
    pub node: NodeId,
    /// The cause, with the node's name.
    pub reason: String,
    /// The node's WireGuard device does not work, so waiting alone will not help.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub device_fails: bool,
}

/// `GET /v1/encryption`: the tunnels of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EncryptionView {
    /// Phase of this node. From `send` on, it sends nothing plain to other nodes' tasks.
    pub phase: EncryptionPhase,
    /// UDP port of WireGuard.
    pub port: u16,
    /// MTU of tasks, in bytes.
    pub mtu: u16,
    /// Whether full packets exceed the underlay's MTU, because IPv6 needs 1280 bytes.
    pub fragmented: bool,
    /// The networks that require encryption.
    pub networks: Vec<Name>,
    /// Whether this node has joined from behind NAT.
    #[serde(default)]
    pub behind_nat: bool,
    /// The other nodes; empty before the phase `receive`.
    pub peers: Vec<EncryptedPeer>,
}

/// The encrypted tunnel to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EncryptedPeer {
    /// Id of the node.
    pub node: NodeId,
    /// Its host name.
    pub hostname: String,
    /// Whether it answers probes of full size.
    pub reached: bool,
    /// Whether it has joined from behind NAT.
    #[serde(default)]
    pub behind_nat: bool,
    /// Whether this node leaves the peer's tasks out of balancing and names, because packets to them would be lost.
    #[serde(default)]
    pub withheld: bool,
    /// Seconds since the last handshake; null: there was none. WireGuard repeats it every two minutes.
    pub handshake_age_s: Option<u64>,
}

impl EncryptedPeer {
    /// Such as `last handshake 12 s ago`.
    pub fn handshake(&self) -> String {
        match self.handshake_age_s {
            Some(age) => format!("last handshake {age} s ago"),
            None => "no handshake yet".to_owned(),
        }
    }
}

impl EncryptionView {
    pub fn peer(&self, node: NodeId) -> Option<&EncryptedPeer> {
        self.peers.iter().find(|peer| peer.node == node)
    }

    /// One line for `status` and `doctor`.
    pub fn summary(&self) -> String {
        let mut line = match self.phase {
            EncryptionPhase::Off => return "off".to_owned(),
            EncryptionPhase::On => "on".to_owned(),
            phase => format!("being switched, in the phase {phase}"),
        };
        line += &format!(", {}/udp, MTU {}", self.port, self.mtu);
        if self.fragmented {
            line += " (for IPv6; the underlay fragments full packets)";
        }
        if self.behind_nat {
            line += ", behind NAT";
        }
        if !self.peers.is_empty() {
            let reached = self.peers.iter().filter(|peer| peer.reached).count();
            line += &format!("; {reached} of {} peers answer", self.peers.len());
        }
        if let Some(age) = self.peers.iter().filter_map(|peer| peer.handshake_age_s).max() {
            line += &format!(", oldest handshake {age} s ago");
        }
        line
    }
}
