//! Reads and writes sysctls. Keys below `net/` resolve in the calling thread's network namespace on each open.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs::File,
    io::{self, Write},
    os::unix::fs::FileExt,
    path::Path,
};

use model::problem::Explain;
use nix::{
    fcntl::{OFlag, openat},
    sys::stat::Mode,
};

/// A setting that could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum SysctlError {
    /// The key would leave `/proc/sys`.
    #[error("{0:?} is no sysctl key")]
    Key(String),
    /// The kernel does not have it.
    #[error("the kernel has no setting {key}")]
    Absent { key: String },
    /// Reading or writing failed.
    #[error("cannot {doing} {key}")]
    Io {
        doing: &'static str,
        key: String,
        #[source]
        source: io::Error,
    },
}

impl Explain for SysctlError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Key(_) => Some("write it as net/ipv4/conf/lo/forwarding".to_owned()),
            Self::Absent { .. } => Some("check that the device exists, and CONFIG_SYSCTL and CONFIG_IPV6".to_owned()),
            Self::Io { .. } => Some("run as root, with /proc/sys writable".to_owned()),
        }
    }
}

/// Rejects a key that could leave `/proc/sys`. Keys are written with slashes, because device names may hold
/// dots.
fn validate_key(key: &str) -> Result<(), SysctlError> {
    if key.is_empty() || key.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(SysctlError::Key(key.to_owned()));
    }
    Ok(())
}

fn io_error(doing: &'static str, key: &str, source: io::Error) -> SysctlError {
    let key = key.to_owned();
    match source.kind() {
        io::ErrorKind::NotFound => SysctlError::Absent { key },
        _ => SysctlError::Io { doing, key, source },
    }
}

/// The value without its newline, or `None` if the kernel lacks the key.
pub fn read(key: &str) -> Result<Option<String>, SysctlError> {
    Sysctls::default().read(key)
}

/// Writes the value only if it differs. Returns whether it did.
pub fn set(key: &str, value: &str) -> Result<bool, SysctlError> {
    Sysctls::default().set(key, value)
}

/// Reads and writes many sysctls of the calling thread's namespace.
///
/// It keeps directories such as `net/ipv4` open. Their copies in all namespaces share one hash chain of the
/// kernel's dentry cache, so looking one up takes longer with each task.
#[derive(Default)]
pub(crate) struct Sysctls {
    open_dirs: BTreeMap<String, File>,
}

impl Sysctls {
    pub(crate) fn read(&mut self, key: &str) -> Result<Option<String>, SysctlError> {
        validate_key(key)?;
        match self
            .open(key, OFlag::O_RDONLY)
            .and_then(read_at_once)
            .map_err(|e| io_error("read", key, e))
        {
            Ok(text) => Ok(Some(text.trim_end().to_owned())),
            Err(SysctlError::Absent { .. }) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(crate) fn set(&mut self, key: &str, value: &str) -> Result<bool, SysctlError> {
        if self.read(key)?.as_deref() == Some(value) {
            return Ok(false);
        }
        let written = self
            .open(key, OFlag::O_WRONLY)
            .and_then(|mut file| file.write_all(value.as_bytes()));
        written.map(|()| true).map_err(|e| io_error("write", key, e))
    }

    fn open(&mut self, key: &str, access: OFlag) -> io::Result<File> {
        // The cached directory is the key's first two components, or fewer if the key is shorter.
        let last_slash = key.match_indices('/').take(2).last();
        let (dir, rest) = key.split_at(last_slash.map_or(0, |(position, _)| position + 1));
        let dir = match self.open_dirs.entry(dir.to_owned()) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(free) => free.insert(File::open(Path::new("/proc/sys").join(dir))?),
        };
        Ok(openat(&*dir, rest, access | OFlag::O_CLOEXEC, Mode::empty())?.into())
    }
}

/// Reads a value with a single call, retrying with a larger buffer. The kernel cuts a value off at the
/// buffer's end, and gives a second read nothing.
fn read_at_once(file: File) -> io::Result<String> {
    let mut buffer = vec![0; 256];
    loop {
        let length = file.read_at(&mut buffer, 0)?;
        if length < buffer.len() {
            return Ok(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        buffer.resize(buffer.len() * 4, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{netns, testing::Folder};

    #[test]
    fn a_setting_belongs_to_its_namespace_and_is_written_once() {
        let folder = Folder::new("sysctl");
        let ns = netns::create(&folder.path().join("a")).unwrap();
        let key = "net/ipv4/conf/lo/accept_local";
        let here = read(key).unwrap();
        netns::run_in(&ns, || {
            assert_eq!(read(key).unwrap().as_deref(), Some("0"));
            assert!(set(key, "1").unwrap());
            assert!(!set(key, "1").unwrap());
            assert_eq!(read(key).unwrap().as_deref(), Some("1"));
        })
        .unwrap();
        assert_eq!(read(key).unwrap(), here);
    }

    #[test]
    fn keys_stay_below_proc_sys_and_absent_ones_say_so() {
        assert!(matches!(set("net/../../self/comm", "x"), Err(SysctlError::Key(_))));
        assert!(matches!(read("/etc/passwd"), Err(SysctlError::Key(_))));
        assert_eq!(read("net/ipv4/conf/no-such/forwarding").unwrap(), None);
        assert!(matches!(
            set("net/ipv4/conf/no-such/forwarding", "1"),
            Err(SysctlError::Absent { .. })
        ));
    }

    #[test]
    fn a_long_value_is_read_whole() {
        let folder = Folder::new("sysctl-long");
        let ns = netns::create(&folder.path().join("a")).unwrap();
        let key = "net/ipv4/ip_local_reserved_ports";
        for count in [7, 43, 600, 5000] {
            let ports = Vec::from_iter((0..count).map(|n| (40_000 + 2 * n).to_string())).join(",");
            let read_back = netns::run_in(&ns, || set(key, &ports).and_then(|_| read(key)).unwrap()).unwrap();
            assert!(read_back == Some(ports), "{count} ports");
        }
    }
}
