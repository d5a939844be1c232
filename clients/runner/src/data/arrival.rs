//! Installs the copy of a volume that another node has sent.
//!
//! The copy is unpacked and verified in a staging directory, and then renamed into place. So the volume has
//! the whole copy or nothing of it, also after a power cut.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use tokio::{io::AsyncBufRead, task::spawn_blocking};

use super::{archive, digest, disk};

/// In the staging directory: the copy that is being received.
const NEW: &str = "new";
/// In the staging directory: the files that are being replaced or removed.
const OLD: &str = "old";
/// In the staging directory: the digest of the last installed copy.
const DIGEST: &str = "digest";

/// The destination of a moved volume.
#[derive(Clone)]
pub(super) struct Arrival {
    /// The volume's directory.
    pub(super) folder: PathBuf,
    /// A directory on the same file system, which only root may enter.
    pub(super) staging: PathBuf,
}

impl Arrival {
    /// Unpacks `frames` into the staging directory, verifies the copy and flushes it to disk. Returns its digest.
    pub(super) async fn stage(&self, frames: &mut (impl AsyncBufRead + Unpin)) -> anyhow::Result<String> {
        self.clear().await?;
        let new = self.staging.join(NEW);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&new)
            .with_context(|| format!("cannot create {}", new.display()))?;

        // The files must not inherit this host's access control lists.
        for name in ["system.posix_acl_default", "system.posix_acl_access"] {
            let _ = rustix::fs::removexattr(&new, name);
        }

        // syncfs reports the failed writes since its descriptor was opened.
        let disk = File::open(&new)?;
        let sent = archive::unpack(&new, frames).await?;
        let synced = spawn_blocking(|| rustix::fs::syncfs(disk));
        let received = digest::compute(&new).await?;
        synced.await?.context("cannot write the copy to the disk")?;

        ensure!(
            received == sent,
            "the copy has {received}, but the source has {sent:.80}"
        );
        Ok(received)
    }

    /// Fails unless the volume is empty, or is the untouched copy that an interrupted move has left.
    pub(super) async fn check_replaceable(&self) -> anyhow::Result<()> {
        if disk::examine(&self.folder)?.is_some_and(|store| !store.empty) {
            let received = fs::read_to_string(self.staging.join(DIGEST)).ok();
            ensure!(
                received.is_some() && received == Some(digest::compute(&self.folder).await?),
                "{} holds other data",
                self.folder.display()
            );
        }
        Ok(())
    }

    /// Replaces the volume by the staged copy, and records `digest` for [`Self::check_replaceable`].
    pub(super) async fn install(&self, digest: String) -> anyhow::Result<()> {
        let Arrival { folder, staging } = self.clone();
        let installed = spawn_blocking(move || {
            ignore_not_found(fs::rename(&folder, staging.join(OLD)))?;
            let mut file = File::create(staging.join(DIGEST))?;
            file.write_all(digest.as_bytes())?;
            file.sync_all()?;
            fs::rename(staging.join(NEW), &folder)?;
            File::open(folder.join(".."))?.sync_all()
        });
        installed
            .await?
            .with_context(|| format!("cannot put the copy at {}", self.folder.display()))
    }

    /// Deletes the staged copy and the replaced files.
    pub(super) async fn clear(&self) -> anyhow::Result<()> {
        remove_tree(&self.staging.join(NEW)).await?;
        remove_tree(&self.staging.join(OLD)).await
    }

    /// Deletes the volume. It is renamed first, so that no task finds half of its files.
    pub(super) async fn remove_volume(&self) -> anyhow::Result<()> {
        self.clear().await?;
        // A full disk may have no room for the staging folder.
        if fs::create_dir_all(&self.staging).is_ok() {
            ignore_not_found(fs::rename(&self.folder, self.staging.join(OLD)))?;
        }
        remove_tree(&self.folder).await?;
        remove_tree(&self.staging).await
    }
}

async fn remove_tree(folder: &Path) -> anyhow::Result<()> {
    ignore_not_found(tokio::fs::remove_dir_all(folder).await)
        .with_context(|| format!("cannot remove {}", folder.display()))
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use model::api::archive_frame::END;

    use super::*;

    struct Scratch(PathBuf);

    impl Scratch {
        fn new(name: &str, script: &str) -> (Scratch, Arrival) {
            let root = std::env::temp_dir().join(format!("netd-arrival-{name}-{}", std::process::id()));
            fs::create_dir_all(root.join("source")).unwrap();
            let arrival = Arrival {
                folder: root.join("target"),
                staging: root.join("staging"),
            };
            let scratch = Scratch(root);
            scratch.run(script);
            (scratch, arrival)
        }

        fn run(&self, script: &str) -> Vec<u8> {
            let output = Command::new("sh")
                .args(["-ec", script])
                .current_dir(self.0.join("source"))
                .output()
                .unwrap();
            assert!(output.status.success(), "{script}: {output:?}");
            output.stdout
        }

        async fn frames(&self) -> Vec<u8> {
            let mut frames = Vec::new();
            let digest = archive::pack(&self.0.join("source"), &mut frames).await.unwrap();
            [frames, end(&digest)].concat()
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn end(digest: &str) -> Vec<u8> {
        [
            END.to_be_bytes().to_vec(),
            serde_json::to_vec(&model::api::RunnerAnswer::Ok(digest)).unwrap(),
        ]
        .concat()
    }

    #[tokio::test]
    async fn only_an_untouched_copy_is_replaced() {
        let (scratch, arrival) = Scratch::new(
            "twice",
            "echo one >a; ln -s /etc out; truncate -s 1T hole; echo end >>hole",
        );
        for _ in 0..2 {
            let digest = arrival.stage(&mut &scratch.frames().await[..]).await.unwrap();
            arrival.check_replaceable().await.unwrap();
            arrival.install(digest).await.unwrap();
            assert_eq!(scratch.run("cat ../target/a"), scratch.run("cat a"));
            scratch.run("echo two >>a");
        }
        scratch.run("chmod 600 ../target/a");
        assert!(arrival.check_replaceable().await.is_err());
    }

    #[tokio::test]
    async fn a_damaged_or_short_archive_is_refused() {
        let (scratch, arrival) = Scratch::new("damaged", "echo precious >a");
        let mut frames = scratch.frames().await;
        for length in [0, 3, 2000, frames.len() - 5] {
            assert!(arrival.stage(&mut &frames[..length]).await.is_err(), "{length}");
        }
        let at = frames.windows(8).position(|bytes| bytes == b"precious").unwrap();
        frames[at] = b'P';
        let refusal = arrival.stage(&mut &frames[..]).await.unwrap_err().to_string();
        assert!(refusal.contains("but the source has"), "{refusal}");
    }

    #[tokio::test]
    async fn paths_outside_the_volume_are_refused() {
        let (scratch, arrival) = Scratch::new("outside", "echo x >a; ln -s $PWD link; ln -s ../../source up");
        for path in ["../../source/b", "$PWD/b", "link/b", "up/b"] {
            let tar = scratch.run(&format!("tar -cPf - --transform \"s,^a$,{path},\" link up a"));
            let frames = [(tar.len() as u32).to_be_bytes().to_vec(), tar, end("")].concat();
            let refusal = arrival.stage(&mut &frames[..]).await.unwrap_err().to_string();
            assert!(refusal.starts_with("tar: "), "{path}: {refusal}");
            assert!(!scratch.0.join("source/b").exists(), "{path}");
        }
    }
}
