//! Encryption between nodes: its phases, and what the log holds of each node (`netd/cluster/src/encryption/mod.rs`).

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// UDP port of WireGuard, unless `encryption-port` is set.
pub const DEFAULT_PORT: u16 = 7947;

/// A step between the plain and the encrypted tunnel. Nodes in neighbouring phases reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum EncryptionPhase {
    /// Only the plain tunnel exists.
    #[default]
    Off,
    /// Nodes create their WireGuard devices and register their keys.
    Prepare,
    /// Nodes accept both tunnels, probe the encrypted one, and send through the plain one.
    Receive,
    /// Nodes accept both tunnels, and send through the encrypted one.
    Send,
    /// Only the encrypted tunnel exists.
    On,
}

impl EncryptionPhase {
    pub const ALL: [Self; 5] = [Self::Off, Self::Prepare, Self::Receive, Self::Send, Self::On];

    pub fn receives_encrypted(self) -> bool {
        self >= Self::Receive
    }

    pub fn sends_encrypted(self) -> bool {
        self >= Self::Send
    }

    /// The neighbouring phase towards `on` or `off`. `None` at that end.
    pub fn step(self, towards_on: bool) -> Option<Self> {
        let next = (self as usize).checked_add_signed(if towards_on { 1 } else { -1 })?;
        Self::ALL.get(next).copied()
    }
}

impl fmt::Display for EncryptionPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Prepare => "prepare",
            Self::Receive => "receive",
            Self::Send => "send",
            Self::On => "on",
        })
    }
}

/// A public or private key, hexadecimal in JSON. It has no `Display`, and `Debug` hides it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WireguardKey(pub [u8; 32]);

impl fmt::Debug for WireguardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WireguardKey(..)")
    }
}

impl FromStr for WireguardKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok();
        let key = bytes.and_then(|bytes| bytes.try_into().ok());
        key.map(WireguardKey).ok_or("a key has 64 hexadecimal digits")
    }
}

impl TryFrom<String> for WireguardKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<WireguardKey> for String {
    fn from(key: WireguardKey) -> String {
        data_encoding::HEXLOWER.encode(&key.0)
    }
}

/// What the other nodes need to know of a node's WireGuard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Registration {
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub public_key: WireguardKey,
    /// The node's `key_generation` when it made the key.
    pub generation: u64,
    /// In bytes.
    pub underlay_mtu: u32,
}
