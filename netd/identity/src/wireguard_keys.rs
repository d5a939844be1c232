//! Stores and rotates this node's WireGuard key.
//!
//! The managers request a new key by raising the node's `key_generation`. The node generates one, registers
//! its public half with them, and switches once the cluster's state lists it.
//!
//! Unlike the node's other secrets, this file is never encrypted by `autolock`: a manager must forward traffic
//! after a reboot, before anyone has unlocked it.

use std::{io, path::Path};

use ed25519_compact::x25519::SecretKey;
use model::{
    encryption::{Registration, WireguardKey},
    fields::NodeFields,
};
use serde::{Deserialize, Serialize};

use crate::{random, vault::IDENTITY_DIR};

const FILE: &str = "wireguard.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct KeyPair {
    private: WireguardKey,
    public: WireguardKey,
    generation: u64,
}

impl KeyPair {
    fn new(generation: u64) -> io::Result<KeyPair> {
        // WireGuard clamps a key, and an unclamped one would never equal what the device reports.
        let secret = SecretKey::new(random().map_err(io::Error::other)?).clamped();
        let public = secret
            .recover_public_key()
            .map_err(|e| io::Error::other(e.to_string()))?;
        Ok(KeyPair {
            private: WireguardKey(*secret),
            public: WireguardKey(*public),
            generation,
        })
    }
}

/// The key in use, and its successor during a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireguardKeys {
    current: KeyPair,
    /// Unused until the managers have recorded it, so that this node and its peers switch at the same revision.
    next: Option<KeyPair>,
}

impl WireguardKeys {
    /// Loads the keys, advances the rotation according to this node's `fields`, and saves any change.
    ///
    /// A missing or damaged file is replaced with a new key.
    pub fn load_and_rotate(state_dir: &Path, fields: &NodeFields) -> io::Result<WireguardKeys> {
        let path = state_dir.join(IDENTITY_DIR).join(FILE);
        let stored: Option<WireguardKeys> = match std::fs::read(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            read => serde_json::from_slice(&read?).ok(),
        };
        let mut keys = match stored {
            Some(keys) => keys,
            None => WireguardKeys {
                current: KeyPair::new(fields.key_generation)?,
                next: None,
            },
        };

        let registered = fields.wireguard.map(|registration| registration.public_key);
        if let Some(next) = keys.next.take_if(|next| Some(next.public) == registered) {
            keys.current = next;
        }
        if keys.newest().generation < fields.key_generation {
            keys.next = Some(KeyPair::new(fields.key_generation)?);
        }

        if stored != Some(keys) {
            netd_config::write_atomic(&path, &serde_json::to_vec(&keys)?, 0o600)?;
        }
        Ok(keys)
    }

    fn newest(&self) -> KeyPair {
        self.next.unwrap_or(self.current)
    }

    pub fn private_key(&self) -> WireguardKey {
        self.current.private
    }

    /// Returns what the node should register with the managers: its newest public key.
    pub fn registration(&self, underlay_mtu: u32) -> Registration {
        Registration {
            public_key: self.newest().public,
            generation: self.newest().generation,
            underlay_mtu,
        }
    }
}
