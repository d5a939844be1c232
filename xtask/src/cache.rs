//! Folders below the target directory that are filled once, and then kept.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::build;
use crate::ui::during;

/// Returns the folder for `name`. If it does not exist, `fill` gets an empty folder that takes its place on success.
pub(crate) fn folder(name: &str, fill: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<PathBuf> {
    let dir = build::target_dir()?.join("lanes").join(name);
    fs::create_dir_all(&dir).with_context(|| format!("making {}", dir.display()))?;
    // Another lane may be filling it.
    let lock = File::open(&dir)?;
    lock.lock()?;
    let root = dir.join("root");
    if !root.is_dir() {
        let unfinished = dir.join("new");
        let _ = fs::remove_dir_all(&unfinished);
        fs::create_dir(&unfinished).with_context(|| format!("making {}", unfinished.display()))?;
        during(&format!("unpacking {name}"), || fill(&unfinished))?;
        fs::rename(&unfinished, &root).with_context(|| format!("making {}", root.display()))?;
    }
    Ok(root)
}
