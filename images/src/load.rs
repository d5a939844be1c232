//! Writes the input of `docker load`. The receiver names every file and tag itself, so a sender controls only content.

use std::io;

use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::{Config, transfer::copy_exactly};

const BLOCK: usize = 512;

pub struct LoadWriter<W>(pub W);

fn layer_name(index: usize) -> String {
    format!("{index}.layer")
}

impl<W: AsyncWrite + Unpin> LoadWriter<W> {
    pub async fn layer(&mut self, index: usize, bytes: u64, content: impl AsyncRead + Unpin) -> io::Result<()> {
        self.file(&layer_name(index), bytes, content).await
    }

    /// Docker loads nothing from an archive that broke off before this.
    pub async fn finish(mut self, config: &Config, tag: &str) -> io::Result<()> {
        let layers = Vec::from_iter((0..config.layers.len()).map(layer_name));
        let manifest = json!([{"Config": "config.json", "RepoTags": [tag], "Layers": layers}]).to_string();
        for (name, content) in [
            ("config.json", &config.json[..]),
            ("manifest.json", manifest.as_bytes()),
        ] {
            self.file(name, content.len() as u64, content).await?;
        }
        self.0.write_all(&[0; 2 * BLOCK]).await
    }

    async fn file(&mut self, name: &str, bytes: u64, content: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_cksum();
        self.0.write_all(header.as_bytes()).await?;
        copy_exactly(content, &mut self.0, bytes, drop).await?;
        let padding = bytes.next_multiple_of(BLOCK as u64) - bytes;
        self.0.write_all(&[0; BLOCK][..padding as usize]).await
    }
}
