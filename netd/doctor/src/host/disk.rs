//! The check `disk`: free space, sync latency and permissions of the node's state directory, and the first two
//! also for the directory of the managers' Raft log.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Mutex, mpsc},
    time::{Duration, Instant},
};

use model::api::Finding;
use netd_config::{
    Config,
    disk_space::{self, FULL_BELOW_MIB, LOW_BELOW_MIB},
};
use netd_util::shell::Word;
use nix::fcntl::OFlag;

use super::remedy::Remedy;
use crate::check::Check;

/// A slower sync earns a warning, since each change of the cluster waits for one.
const SLOW_SYNC: Duration = Duration::from_millis(50);
const STALL_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_SYNC_SAMPLES: usize = 7;
/// No further sync starts after this long.
const SAMPLING_TIME: Duration = Duration::from_millis(500);

/// The start of the measurement under way. A stalled disk must not collect a thread for each request.
static MEASURING_SINCE: Mutex<Option<Instant>> = Mutex::new(None);

/// Records the start of a measurement, unless one is under way. Returns `false` if that one has stalled.
fn begin_measurement() -> bool {
    match MEASURING_SINCE.lock() {
        Ok(mut since) => since.get_or_insert_with(Instant::now).elapsed() < STALL_TIMEOUT,
        Err(_) => true,
    }
}

fn end_measurement() {
    if let Ok(mut since) = MEASURING_SINCE.lock() {
        *since = None;
    }
}

/// Measures the disks on a separate thread, since I/O on a stalled disk can block forever.
pub(super) fn examine(config: &Config) -> Vec<Finding> {
    let state_dir = config.node.state_dir.clone();
    let reason = format!(
        "the disk of {} or of the log has stalled for {STALL_TIMEOUT:?}",
        state_dir.display()
    );
    let stalled = vec![Check::DISK.failed(reason, "dmesg")];
    if !begin_measurement() {
        return stalled;
    }

    let dirs = [config.log_dir(), state_dir];
    let (done, measured) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let findings = measure(&dirs);
        end_measurement();
        // The receiver is gone if the measurement took too long.
        let _ = done.send(findings);
    });
    measured.recv_timeout(STALL_TIMEOUT).unwrap_or(stalled)
}

/// Returns one finding for each file system. A missing directory is measured at its nearest ancestor.
fn measure(dirs: &[PathBuf]) -> Vec<Finding> {
    let dirs = disk_space::one_per_file_system(dirs);
    let findings = dirs.into_iter().map(|dir| match disk_space::free_mib(dir) {
        Ok(free_mib) => judge(dir, free_mib, median_sync_time(dir)),
        Err(e) => Check::DISK.unobserved(e.to_string().into()),
    });
    findings.collect()
}

fn median_sync_time(dir: &Path) -> io::Result<Duration> {
    let mut file = create_unnamed_file(dir)?;
    let start = Instant::now();
    let mut times = Vec::new();
    while times.is_empty() || (times.len() < MAX_SYNC_SAMPLES && start.elapsed() < SAMPLING_TIME) {
        let began = Instant::now();
        file.write_all(&[0x6e; 4096])?;
        file.sync_data()?;
        times.push(began.elapsed());
    }

    times.sort_unstable();
    Ok(times[times.len() / 2])
}

/// Uses `O_TMPFILE`, or else unlinks a new file at once, so that nothing is left behind.
fn create_unnamed_file(dir: &Path) -> io::Result<File> {
    match File::options()
        .write(true)
        .custom_flags(OFlag::O_TMPFILE.bits())
        .open(dir)
    {
        Err(e) if e.kind() == io::ErrorKind::Unsupported => {
            let path = dir.join(format!(".doctor-{}", nix::unistd::gettid()));
            let file = File::create_new(&path)?;
            fs::remove_file(path).map(|()| file)
        }
        file => file,
    }
}

/// Reports the worst fault of one disk. A full disk comes before a failed write, which it would explain.
fn judge(dir: &Path, free_mib: u64, sync: io::Result<Duration>) -> Finding {
    let check = Check::DISK;
    let dir = dir.display();
    let make_room = format!("free some space; netd continues by itself: df -h {}", Word(&dir));
    match sync {
        _ if free_mib < FULL_BELOW_MIB => {
            check.failed(format!("the disk of {dir} is full: {free_mib} MiB are free"), make_room)
        }
        Err(e) => check.failed(
            format!("cannot write in {dir}: {e}"),
            format!("df -i {}\ndmesg", Word(&dir)),
        ),
        _ if free_mib < LOW_BELOW_MIB => {
            check.warning(format!("the disk of {dir} has only {free_mib} MiB free"), make_room)
        }
        Ok(sync) if sync >= SLOW_SYNC => check.warning(
            format!("a sync in {dir} takes {sync:.0?}; on a manager, every change waits for one"),
            "give the log a fast disk of its own with cluster.log_dir",
        ),
        Ok(sync) => check.ok(format!("a sync in {dir} takes {sync:.1?}, and {free_mib} MiB are free")),
    }
}

/// Returns a failure and its remedy if every user can write to the state directory.
pub(super) fn check_permissions(state_dir: &Path) -> Option<(Finding, Option<Remedy>)> {
    const WORLD_WRITABLE: u32 = 0o002;
    const STICKY: u32 = 0o1000;

    // The sticky bit protects the files, and marks a directory that others rely on, such as `/tmp`.
    let mode = fs::metadata(state_dir).ok()?.mode();
    if mode & WORLD_WRITABLE == 0 || mode & STICKY != 0 {
        return None;
    }

    let reason = format!(
        "every user can replace this node's keys and state in {}",
        state_dir.display()
    );
    Some((
        Check::DISK.failed(reason, ""),
        Some(Remedy::RestrictDirectory(state_dir.to_owned())),
    ))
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
