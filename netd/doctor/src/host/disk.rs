//! Room and latency of the disks that hold the node's state and the managers' log.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Mutex, mpsc},
    time::{Duration, Instant},
};

use model::api::Finding;
use netd_config::Config;
use nix::{fcntl::OFlag, sys::statvfs::statvfs};

use super::remedy::Remedy;
use crate::check::Check;

/// In MiB. The log grows by whole segments, and needs room for a snapshot.
const FULL: u64 = 32;
const LOW: u64 = 256;
/// Each change of the cluster waits for a sync.
const SLOW: Duration = Duration::from_millis(50);
const STALLED: Duration = Duration::from_secs(8);
const SYNCS: usize = 7;
/// No further sync starts after this long.
const SAMPLING: Duration = Duration::from_millis(500);

/// The start of the measurement under way. A stalled disk must not collect a thread for each request.
static MEASURING: Mutex<Option<Instant>> = Mutex::new(None);

pub(super) fn examine(config: &Config) -> Vec<Finding> {
    let state = config.node.state_dir.clone();
    let reason = format!(
        "the disk of {} or of the log has stalled for {STALLED:?}",
        state.display()
    );
    let stalled = vec![Check::DISK.failed(reason, "dmesg")];
    if MEASURING
        .lock()
        .is_ok_and(|mut since| since.get_or_insert_with(Instant::now).elapsed() >= STALLED)
    {
        return stalled;
    }
    let (folders, (done, measured)) = ([config.log_dir(), state], mpsc::sync_channel(1));
    std::thread::spawn(move || {
        let findings = measure(&folders);
        let _ = MEASURING.lock().map(|mut since| since.take());
        let _ = done.send(findings);
    });
    measured.recv_timeout(STALLED).unwrap_or(stalled)
}

/// One finding for each file system. A missing folder counts as its parent.
fn measure(folders: &[PathBuf]) -> Vec<Finding> {
    let mut folders: Vec<&Path> = folders
        .iter()
        .filter_map(|f| f.ancestors().find(|f| f.exists()))
        .collect();
    folders.dedup_by_key(|folder| fs::metadata(folder).map(|m| m.dev()).ok());
    let findings = folders.into_iter().map(|folder| match statvfs(folder) {
        Ok(disk) => judge(
            folder,
            (disk.blocks_available() * disk.fragment_size()) >> 20,
            median_sync(folder),
        ),
        Err(e) => Check::DISK.unobserved(&e),
    });
    findings.collect()
}

fn median_sync(folder: &Path) -> io::Result<Duration> {
    let (mut file, start) = (unnamed_file(folder)?, Instant::now());
    let mut times = Vec::new();
    while times.is_empty() || (times.len() < SYNCS && start.elapsed() < SAMPLING) {
        let began = Instant::now();
        file.write_all(&[0x6e; 4096])?;
        file.sync_data()?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

fn unnamed_file(folder: &Path) -> io::Result<File> {
    match File::options()
        .write(true)
        .custom_flags(OFlag::O_TMPFILE.bits())
        .open(folder)
    {
        Err(e) if e.kind() == io::ErrorKind::Unsupported => {
            let path = folder.join(format!(".doctor-{}", nix::unistd::gettid()));
            let file = File::create_new(&path)?;
            fs::remove_file(path).map(|()| file)
        }
        file => file,
    }
}

fn judge(folder: &Path, free_mib: u64, sync: io::Result<Duration>) -> Finding {
    let (check, folder) = (Check::DISK, folder.display());
    let make_room = format!("free some space; netd continues by itself: df -h {folder}");
    match sync {
        _ if free_mib < FULL => check.failed(
            format!("the disk of {folder} is full: {free_mib} MiB are free"),
            make_room,
        ),
        Err(e) => check.failed(
            format!("cannot write in {folder}: {e}"),
            format!("df -i {folder}\ndmesg"),
        ),
        _ if free_mib < LOW => check.warning(format!("the disk of {folder} has only {free_mib} MiB free"), make_room),
        Ok(sync) if sync >= SLOW => check.warning(
            format!("a sync in {folder} takes {sync:.0?}; on a manager, every change waits for one"),
            "give the log a fast disk of its own with cluster.log_dir",
        ),
        Ok(sync) => check.ok(format!(
            "a sync in {folder} takes {sync:.1?}, and {free_mib} MiB are free"
        )),
    }
}

pub(super) fn permissions(state: &Path) -> Option<(Finding, Option<Remedy>)> {
    // The sticky bit protects the files, and marks a folder that others rely on.
    fs::metadata(state).ok().filter(|m| m.mode() & 0o1002 == 0o002)?;
    let reason = format!(
        "every user can replace this node's keys and state in {}",
        state.display()
    );
    Some((Check::DISK.failed(reason, ""), Some(Remedy::Protect(state.to_owned()))))
}

#[cfg(test)]
mod tests {
    use model::api::DoctorVerdict;

    use super::*;

    #[test]
    fn room_comes_before_speed() {
        for (free, sync_ms, verdict, words) in [
            (9000, Some(2), DoctorVerdict::Ok, "takes 2.0ms"),
            (9000, Some(80), DoctorVerdict::Warning, "takes 80ms"),
            (100, Some(80), DoctorVerdict::Warning, "only 100 MiB"),
            (0, None, DoctorVerdict::Failed, "is full"),
            (9000, None, DoctorVerdict::Failed, "read-only"),
        ] {
            let sync = sync_ms
                .map(Duration::from_millis)
                .ok_or(io::ErrorKind::ReadOnlyFilesystem.into());
            let found = judge(Path::new("/var/lib/netd"), free, sync);
            assert!(found.verdict == verdict && found.reason.contains(words), "{found:?}");
        }
    }
}
