//! Encrypts gossip datagrams with ChaCha20-Poly1305 (RFC 8439).
//!
//! A packet is `format (1) | key id (4, big endian) | nonce (12) | ciphertext | tag (16)`. The header and cluster id
//! are authenticated too. Lengths are checked before any allocation. The ring holds up to three keys: all decrypt and
//! one encrypts, which allows rotation in two phases.
//!
//! Packets can be replayed, and any key holder can forge them. So SWIM messages carry generations and incarnations,
//! rows carry versions and signatures, and deaths are confirmed over mutual TLS.
//!
//! Nonces are random, so one key must not encrypt more than 2^32 packets cluster-wide (NIST SP 800-38D 8.3). 25 nodes
//! at 40 packets/s each reach that in 50 days.

use std::collections::BTreeMap;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// Format of the packets, their first octet.
const FORMAT: u8 = 1;
/// Length of the format and the key id, in bytes.
const HEADER_LEN: usize = 5;
/// Length of a nonce, in bytes (RFC 8439 2.8).
pub const NONCE: usize = 12;
/// Length of the authentication tag, in bytes.
const TAG_LEN: usize = 16;
/// Maximum size of a packet, in bytes. Fits an Ethernet frame, even through one tunnel.
pub const MAX_PACKET: usize = 1400;
/// Maximum plaintext, in bytes.
pub const MAX_PLAIN: usize = MAX_PACKET - HEADER_LEN - NONCE - TAG_LEN;
/// Most keys in a ring.
pub const MAX_KEYS: usize = 3;

/// A key of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKey {
    /// Its number, never used again.
    pub id: u32,
    /// 32 random bytes.
    pub secret: [u8; 32],
}

impl std::fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The secret must not get into a log.
        f.debug_struct("Key").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Why a packet was not opened or sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The length is out of range.
    #[error("a packet of {0} bytes is too short or too long; hint: look for a stranger on the gossip port")]
    Length(usize),
    #[error("a packet of format {0}, this netd speaks {FORMAT}; hint: run the same version on all nodes")]
    Format(u8),
    /// A key that is not in the ring.
    #[error("a packet sealed with key {0}, which is not known here; hint: wait for the key change to reach this node")]
    UnknownKey(u32),
    /// It was changed, or belongs to another cluster.
    #[error("a packet cannot be decrypted; hint: look for a node of another cluster with the same address")]
    Forged,
    /// A ring needs one to three keys.
    #[error("{0} gossip keys, 1 to {MAX_KEYS} are needed; hint: join the cluster again")]
    Keys(usize),
}

/// The keys in use.
#[derive(Clone)]
pub struct Keyring {
    cluster: String,
    keys: BTreeMap<u32, LessSafeKey>,
    primary: u32,
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyring")
            .field("keys", &self.keys.keys())
            .field("primary", &self.primary)
            .finish_non_exhaustive()
    }
}

impl Keyring {
    /// The first key encrypts; all keys decrypt.
    pub fn new(cluster: impl Into<String>, keys: &[GossipKey]) -> Result<Self, SealError> {
        let bad_keys = SealError::Keys(keys.len());
        if keys.len() > MAX_KEYS {
            return Err(bad_keys);
        }

        let primary = keys.first().ok_or(bad_keys)?.id;
        let keys = keys
            .iter()
            .map(|entry| {
                let key = UnboundKey::new(&CHACHA20_POLY1305, &entry.secret).map_err(|_| bad_keys)?;
                Ok((entry.id, LessSafeKey::new(key)))
            })
            .collect::<Result<_, SealError>>()?;
        Ok(Keyring {
            cluster: cluster.into(),
            keys,
            primary,
        })
    }

    /// Builds the additional authenticated data, which binds a packet to its header and its cluster.
    fn aad(&self, header: &[u8]) -> Vec<u8> {
        [header, self.cluster.as_bytes()].concat()
    }

    /// Encrypts at most [`MAX_PLAIN`] bytes. `nonce` must be random and never reused.
    pub fn seal(&self, nonce: [u8; NONCE], plain: &[u8]) -> Result<Vec<u8>, SealError> {
        if plain.len() > MAX_PLAIN {
            return Err(SealError::Length(plain.len()));
        }
        let key = self
            .keys
            .get(&self.primary)
            .ok_or(SealError::UnknownKey(self.primary))?;

        let mut out = Vec::with_capacity(HEADER_LEN + NONCE + plain.len() + TAG_LEN);
        out.push(FORMAT);
        out.extend_from_slice(&self.primary.to_be_bytes());
        let aad = self.aad(&out);
        out.extend_from_slice(&nonce);

        let mut body = plain.to_vec();
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(aad), &mut body)
            .map_err(|_| SealError::Length(plain.len()))?;
        out.append(&mut body);
        Ok(out)
    }

    /// Authenticates and decrypts a packet with the key that its header names.
    pub fn open(&self, packet: &[u8]) -> Result<Vec<u8>, SealError> {
        let bad_length = SealError::Length(packet.len());
        if packet.len() > MAX_PACKET || packet.len() < HEADER_LEN + NONCE + TAG_LEN {
            return Err(bad_length);
        }

        let (header, rest) = packet.split_first_chunk::<HEADER_LEN>().ok_or(bad_length)?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE>().ok_or(bad_length)?;
        let [format, id @ ..] = *header;
        if format != FORMAT {
            return Err(SealError::Format(format));
        }
        let id = u32::from_be_bytes(id);
        let key = self.keys.get(&id).ok_or(SealError::UnknownKey(id))?;

        let mut body = sealed.to_vec();
        let plain_len = key
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(self.aad(header)),
                &mut body,
            )
            .map_err(|_| SealError::Forged)?
            .len();
        body.truncate(plain_len);
        Ok(body)
    }
}
