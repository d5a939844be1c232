//! Parses an image's config, the JSON document of the OCI image format.
//!
//! The config lists the digests of the layers, so its own digest identifies the whole image. netd names pushed
//! images by that digest.

use std::io;

use serde::Deserialize;

/// The largest config that is read into memory.
pub(crate) const MAX_CONFIG_BYTES: u64 = 8 << 20;
/// A generous bound: Docker's image stores accept 127 layers.
const MAX_LAYERS: usize = 1000;

/// An image's config, with the fields that a transfer needs.
#[derive(Debug, Clone)]
pub struct Config {
    /// The original bytes, which the digest covers.
    pub(crate) json: Vec<u8>,
    /// The SHA-256 of `json`, in hexadecimal.
    pub digest: String,
    /// For example `linux/amd64`.
    pub platform: String,
    /// Digests of the uncompressed layers, from the bottom.
    pub layers: Vec<String>,
}

#[derive(Deserialize)]
struct Fields {
    os: String,
    architecture: String,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

impl Config {
    pub fn parse(json: Vec<u8>) -> io::Result<Config> {
        let fields: Fields = serde_json::from_slice(&json)?;
        let layers = fields.rootfs.diff_ids.unwrap_or_default();
        if layers.len() > MAX_LAYERS {
            return Err(io::Error::other(format!("the image has more than {MAX_LAYERS} layers")));
        }

        Ok(Config {
            digest: sha256(&json),
            platform: format!("{}/{}", fields.os, fields.architecture),
            layers,
            json,
        })
    }

    /// Counts the bottom layers that this image has in common with `layers`.
    ///
    /// Only a common prefix counts, because Docker can reuse a layer only together with all below it.
    pub fn count_shared_layers(&self, layers: &[String]) -> usize {
        self.layers.iter().zip(layers).take_while(|(a, b)| a == b).count()
    }
}

/// Returns the SHA-256 of `bytes` in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    data_encoding::HEXLOWER.encode(digest.as_ref())
}
