//! Writes the tar archive that `docker load` reads, as the layers of a transfer arrive.
//!
//! The receiver chooses every file name and the tag itself, so a sender controls only the files' content.

use std::io;

use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::{Config, transfer::copy_exactly};

const TAR_BLOCK_BYTES: usize = 512;

/// Streams one image to `W`. Write the layers, then call [`LoadWriter::finish`].
pub struct LoadWriter<W>(pub W);

fn layer_name(index: usize) -> String {
    format!("{index}.layer")
}

impl<W: AsyncWrite + Unpin> LoadWriter<W> {
    /// Writes the layer at `index`, counted from the bottom. Fails if `content` ends before `size` bytes.
    pub async fn layer(&mut self, index: usize, size: u64, content: impl AsyncRead + Unpin) -> io::Result<()> {
        self.write_file(&layer_name(index), size, content).await
    }

    /// Writes the config and the manifest. Docker loads nothing from an archive that ends before them.
    pub async fn finish(mut self, config: &Config, tag: &str) -> io::Result<()> {
        let layers = Vec::from_iter((0..config.layers.len()).map(layer_name));
        let manifest = json!([{"Config": "config.json", "RepoTags": [tag], "Layers": layers}]).to_string();
        for (name, content) in [
            ("config.json", &config.json[..]),
            ("manifest.json", manifest.as_bytes()),
        ] {
            self.write_file(name, content.len() as u64, content).await?;
        }

        // Two empty blocks end a tar archive.
        self.0.write_all(&[0; 2 * TAR_BLOCK_BYTES]).await
    }

    async fn write_file(&mut self, name: &str, size: u64, content: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_size(size);
        header.set_mode(0o600);
        header.set_cksum();
        self.0.write_all(header.as_bytes()).await?;

        copy_exactly(content, &mut self.0, size, drop).await?;
        let padding = size.next_multiple_of(TAR_BLOCK_BYTES as u64) - size;
        self.0.write_all(&[0; TAR_BLOCK_BYTES][..padding as usize]).await
    }
}
