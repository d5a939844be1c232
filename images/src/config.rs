//! An image's config. It lists the digests of the layers, so its own digest stands for the whole image.

use std::io;

use serde::Deserialize;

/// In bytes.
pub(crate) const MAX_CONFIG: u64 = 8 << 20;
/// Docker's stores take 127.
const MAX_LAYERS: usize = 1000;

#[derive(Debug, Clone)]
pub struct Config {
    pub(crate) json: Vec<u8>,
    /// In hexadecimal.
    pub digest: String,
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

    /// Docker can reuse a layer only together with all below it.
    pub fn shared_with(&self, layers: &[String]) -> usize {
        self.layers.iter().zip(layers).take_while(|(a, b)| a == b).count()
    }
}

/// In hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
