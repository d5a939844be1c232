//! Finds the process that holds the xtables lock, so that the error after a timeout can name it.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

/// The process that holds a file lock, as `name (pid N)`, if it can be found.
pub(super) fn holder(lock: &Path) -> Option<String> {
    let inode = fs::metadata(lock).ok()?.ino();
    let locks = fs::read_to_string("/proc/locks").ok()?;
    let pid = locks.lines().find_map(|line| parse_holder_pid(line, inode))?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(format!("{} (pid {pid})", name.trim()))
}

/// Returns the pid in a line of /proc/locks, if that process holds a flock(2) on `inode`.
///
/// The format is `N: FLOCK ADVISORY WRITE pid major:minor:inode start end`. A waiter has `->` before
/// `FLOCK`.
fn parse_holder_pid(line: &str, inode: u64) -> Option<u32> {
    let mut words = line.split_whitespace().skip(1);
    if words.next()? != "FLOCK" {
        return None;
    }
    let pid = words.nth(2)?.parse().ok()?;
    let file = words.next()?.rsplit(':').next()?;
    (file.parse() == Ok(inode)).then_some(pid)
}

#[cfg(test)]
mod tests {
    use super::parse_holder_pid;

    #[test]
    fn a_lock_has_a_holder() {
        let line = "12: FLOCK  ADVISORY  WRITE 4711 00:1a:2417 0 EOF";
        assert_eq!(parse_holder_pid(line, 2417), Some(4711));
        assert_eq!(parse_holder_pid(line, 17), None);
        assert_eq!(
            parse_holder_pid("12: -> FLOCK  ADVISORY  WRITE 4711 00:1a:2417 0 EOF", 2417),
            None
        );
        assert_eq!(
            parse_holder_pid("12: POSIX  ADVISORY  WRITE 4711 00:1a:2417 0 EOF", 2417),
            None
        );
        assert_eq!(parse_holder_pid("", 2417), None);
    }
}
