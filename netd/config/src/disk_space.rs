//! Measures the free space for netd's own files, for `netctl status` and `netctl doctor`.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use model::problem::Problem;
use netd_util::shell::Word;
use nix::sys::statvfs::statvfs;

/// The log grows by whole segments and needs room for a snapshot, so a disk is full before it reaches zero.
pub const FULL_BELOW_MIB: u64 = 32;
pub const LOW_BELOW_MIB: u64 = 256;

/// Returns one of `dirs` for each file system. The nearest ancestor stands for a missing directory.
pub fn one_per_file_system(dirs: &[PathBuf]) -> Vec<&Path> {
    let mut dirs: Vec<&Path> = dirs
        .iter()
        .filter_map(|path| path.ancestors().find(|path| path.exists()))
        .collect();
    dirs.dedup_by_key(|dir| fs::metadata(dir).map(|metadata| metadata.dev()).ok());
    dirs
}

pub fn free_mib(dir: &Path) -> nix::Result<u64> {
    let disk = statvfs(dir)?;
    Ok((disk.blocks_available() * disk.fragment_size()) >> 20)
}

/// Describes the fullest disk of `dirs`, if it is low on space. It blocks while a disk stalls.
///
/// The text has no exact figure, because a node sends a report whenever the text changes.
pub fn find_warning(dirs: &[PathBuf]) -> Option<Problem> {
    let disks = one_per_file_system(dirs).into_iter();
    let (free, dir) = disks.filter_map(|dir| Some((free_mib(dir).ok()?, dir))).min()?;
    let state = match free {
        ..FULL_BELOW_MIB => "is full".to_owned(),
        FULL_BELOW_MIB..LOW_BELOW_MIB => format!("has less than {LOW_BELOW_MIB} MiB free"),
        _ => return None,
    };

    let dir = dir.display();
    Some(
        Problem::new(
            format!("the disk of {dir} {state}"),
            format!("free some space there: df -h {}", Word(&dir)),
        )
        .into_warning(),
    )
}
