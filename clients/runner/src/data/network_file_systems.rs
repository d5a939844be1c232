//! Tells whether a path lies on storage that other hosts can mount too.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use model::storage::is_shared_file_system;

/// Whether `path` lies on a shared file system. This follows no link, and touches no file system.
pub(super) fn is_shared(path: &Path) -> io::Result<bool> {
    let table = fs::read("/proc/self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    Ok(file_system_type(&table, path).is_some_and(is_shared_file_system))
}

/// The type of the deepest mount that contains `path`. Of several at one place, the last one covers the others.
fn file_system_type<'a>(table: &'a str, path: &Path) -> Option<&'a str> {
    let mounts = table.lines().filter_map(|line| {
        // The mount point is the fifth field, and the type follows the separator.
        let (mount, file_system) = line.split_once(" - ")?;
        Some((unescape(mount.split(' ').nth(4)?), file_system.split(' ').next()?))
    });
    mounts
        .filter(|(mount_point, _)| path.starts_with(mount_point))
        .max_by_key(|(mount_point, _)| mount_point.as_os_str().len())
        .map(|(_, kind)| kind)
}

fn unescape(mount_point: &str) -> PathBuf {
    let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", "\\")];
    let text = escapes.iter().fold(mount_point.to_owned(), |text, (escape, plain)| {
        text.replace(escape, plain)
    });
    PathBuf::from(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deepest_and_last_mount_decides() {
        let table = r"22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw
30 22 0:40 / /mnt/my\040nas rw shared:7 - autofs systemd-1 rw
31 30 0:41 / /mnt/my\040nas rw shared:8 - nfs4 nas:/export rw
32 31 8:17 / /mnt/my\040nas/local rw - xfs /dev/sdb1 rw";
        for (path, expected) in [
            ("/srv/db", "ext4"),
            ("/mnt/my nas/db", "nfs4"),
            ("/mnt/my nas/local/db", "xfs"),
            ("/mnt/my nasty", "ext4"),
        ] {
            assert_eq!(file_system_type(table, Path::new(path)), Some(expected), "{path}");
        }
    }
}
