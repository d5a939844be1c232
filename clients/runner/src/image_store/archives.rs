//! Keeps each needed pushed image as a file, from which Docker gets it back after a prune.
//!
//! No registry could supply such an image again, and `docker system prune -a` spares only the images of running
//! containers. Each file is the output of `docker save`, and has the image's name without [`pushed_image::PREFIX`].

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use model::{
    problem::{Cause, Problem},
    pushed_image,
};
use netd_images::Archive;
use netd_support::problems::Reporter;
use tokio::sync::Mutex;

use super::{
    responses::inspect,
    streams::{export_to, load_archive},
};
use crate::docker::Docker;

/// The file that is being written. No image has this name.
const INCOMPLETE: &str = "incomplete";
/// How many times an image's size must be free. Docker's classic store writes a copy of its own during an export.
const ROOM_FACTOR: u64 = 3;

/// The directory with the files.
#[derive(Debug)]
pub(crate) struct Archives {
    directory: PathBuf,
    save_lock: Mutex<()>,
    restore_lock: Mutex<()>,
    /// Reports, by image, why it has no file or cannot be restored.
    failures: Reporter,
}

impl Archives {
    pub(crate) fn new(directory: PathBuf) -> Archives {
        Archives {
            directory,
            save_lock: Mutex::default(),
            restore_lock: Mutex::default(),
            failures: Reporter::new(Cause::Image),
        }
    }

    fn path(&self, image: &str) -> PathBuf {
        self.directory.join(image.trim_start_matches(pushed_image::PREFIX))
    }

    /// Lists the images that have a file.
    pub(crate) fn list(&self) -> Vec<String> {
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let images = files.map(|file| format!("{}{}", pushed_image::PREFIX, file.file_name().display()));
        images.filter(|image| pushed_image::digest(image).is_some()).collect()
    }

    /// Returns `None` if the image has no readable file.
    pub(crate) async fn open(&self, image: &str) -> Option<Archive> {
        let path = self.path(image);
        let opened = netd_support::sync::spawn_blocking(|| Archive::open(File::open(path)?)).await;
        opened.ok()?.ok()
    }

    /// Writes the file of `image`, unless it exists or Docker lacks the image. A failure becomes a problem of the node.
    pub(crate) async fn save(&self, docker: &Docker, image: &str) {
        let _only_save = self.save_lock.lock().await;
        if !self.path(image).exists() {
            let incomplete = self.directory.join(INCOMPLETE);
            let saved = self.write(docker, image, &incomplete).await;
            // After a success it has been renamed.
            let _ = fs::remove_file(incomplete);
            self.report(image, "protect", saved);
        }
    }

    async fn write(&self, docker: &Docker, image: &str, incomplete: &Path) -> anyhow::Result<()> {
        let Some(inspected) = inspect(docker, image).await? else {
            return Ok(());
        };
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let disk = rustix::fs::statvfs(&self.directory)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        ensure!(free / ROOM_FACTOR > inspected.size, "the disk has too little room");

        let file = export_to(docker, image, File::create(incomplete)?).await?;
        netd_support::sync::spawn_blocking(move || file.sync_all()).await??;
        Ok(fs::rename(incomplete, self.path(image))?)
    }

    /// Loads `image` into Docker, if Docker lacks it and it has a file. A failure becomes a problem of the node.
    pub(crate) async fn restore(&self, docker: &Docker, image: &str) {
        let _only_restore = self.restore_lock.lock().await;
        if self.path(image).exists() && matches!(inspect(docker, image).await, Ok(None)) {
            let restored = async {
                let archive = self.open(image).await.context("its file is damaged")?;
                load_archive(docker, archive, image).await
            };
            self.report(image, "restore", restored.await);
        }
    }

    pub(crate) fn remove(&self, image: &str) {
        self.failures.set_for(image, None);
        if let Err(e) = fs::remove_file(self.path(image))
            && e.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!("cannot remove the file of the unused image {image}: {e}");
        }
    }

    fn report(&self, image: &str, verb: &str, result: anyhow::Result<()>) {
        let (name, directory) = (pushed_image::short_name(image), self.directory.display());
        let problem = result.err().map(|e| {
            let message = format!("cannot {verb} the image {name} with a file in {directory}: {e:#}");
            Problem::new(message, "df -h")
        });
        self.failures.set_for(image, problem);
    }
}
