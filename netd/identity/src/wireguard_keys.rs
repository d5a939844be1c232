//! This node's WireGuard key. Autolock does not seal it, since a locked manager must forward after a reboot.

use std::{io, path::Path};

use ed25519_compact::x25519::SecretKey;
use model::{
    encryption::{Registration, WireguardKey},
    fields::NodeFields,
};
use serde::{Deserialize, Serialize};

use crate::{random, vault::FOLDER};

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

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireguardKeys {
    current: KeyPair,
    /// It waits until the log has it, so that this node and its peers change at one revision.
    next: Option<KeyPair>,
}

impl WireguardKeys {
    /// Reads the keys, and makes or replaces them as this node's fields ask. A lost or damaged key is replaced too.
    pub fn follow(state_dir: &Path, fields: &NodeFields) -> io::Result<WireguardKeys> {
        let path = state_dir.join(FOLDER).join(FILE);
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

    /// What the log should hold.
    pub fn registration(&self, underlay_mtu: u32) -> Registration {
        Registration {
            public_key: self.newest().public,
            generation: self.newest().generation,
            underlay_mtu,
        }
    }
}
