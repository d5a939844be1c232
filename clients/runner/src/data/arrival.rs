//! Puts a received copy in its place. The volume's folder has the whole copy or nothing of it, also after a power cut.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use tokio::{io::AsyncBufRead, task::spawn_blocking};

use super::{archive, digest, disk};

/// In the staging folder: the copy on its way in, the files on their way out, and the digest of the last copy.
const NEW: &str = "new";
const OLD: &str = "old";
const DIGEST: &str = "digest";

#[derive(Clone)]
pub(super) struct Arrival {
    pub(super) folder: PathBuf,
    /// On the same file system, and for root alone.
    pub(super) staging: PathBuf,
}

impl Arrival {
    /// Returns the digest of the copy, which is verified and on the disk.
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
        let got = digest::of(&new).await?;
        synced.await?.context("cannot write the copy to the disk")?;
        ensure!(got == sent, "the copy has {got}, but the source has {sent:.80}");
        Ok(got)
    }

    /// Only the untouched copy of an interrupted move may be replaced.
    pub(super) async fn check_replaceable(&self) -> anyhow::Result<()> {
        if disk::examine(&self.folder)?.is_some_and(|store| !store.empty) {
            let received = fs::read_to_string(self.staging.join(DIGEST)).ok();
            ensure!(
                received.is_some() && received == Some(digest::of(&self.folder).await?),
                "{} holds other data",
                self.folder.display()
            );
        }
        Ok(())
    }

    pub(super) async fn install(&self, digest: String) -> anyhow::Result<()> {
        let Arrival { folder, staging } = self.clone();
        let installed = spawn_blocking(move || {
            unless_absent(fs::rename(&folder, staging.join(OLD)))?;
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

    /// Frees the room of what is not in the volume.
    pub(super) async fn clear(&self) -> anyhow::Result<()> {
        remove(&self.staging.join(NEW)).await?;
        remove(&self.staging.join(OLD)).await
    }

    /// The name is free at once, so no task finds half of the files.
    pub(super) async fn remove_volume(&self) -> anyhow::Result<()> {
        self.clear().await?;
        // A full disk may have no room for the staging folder.
        if fs::create_dir_all(&self.staging).is_ok() {
            unless_absent(fs::rename(&self.folder, self.staging.join(OLD)))?;
        }
        remove(&self.folder).await?;
        remove(&self.staging).await
    }
}

async fn remove(folder: &Path) -> anyhow::Result<()> {
    unless_absent(tokio::fs::remove_dir_all(folder).await)
        .with_context(|| format!("cannot remove {}", folder.display()))
}

fn unless_absent(result: io::Result<()>) -> io::Result<()> {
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
