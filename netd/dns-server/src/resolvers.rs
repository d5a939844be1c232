//! Reloads the host's resolv.conf(5) when it changes.
//!
//! There is no background task. A reader checks the file's metadata, at most once per [`CHECK_INTERVAL`].

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use netd_util::IgnorePoison;

use super::resolv_conf::ResolvConf;

/// Interval between checks for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// File metadata that reveals a change.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileStamp {
    dev: u64,
    inode: u64,
    size: u64,
    /// Seconds and nanoseconds.
    mtime: (i64, i64),
}

#[derive(Debug)]
struct State {
    checked_at: Option<Instant>,
    stamp: Option<FileStamp>,
    conf: Arc<ResolvConf>,
}

/// The host's resolv.conf(5), reloaded when it changes.
#[derive(Debug)]
pub(super) struct Resolvers {
    path: PathBuf,
    state: Mutex<State>,
}

impl Resolvers {
    pub(super) fn new(path: PathBuf) -> Self {
        Resolvers {
            path,
            state: Mutex::new(State {
                checked_at: None,
                stamp: None,
                conf: Arc::new(ResolvConf::parse("")),
            }),
        }
    }

    /// Returns the current configuration, or the last one if the file is unreadable.
    pub(super) fn get(&self, now: Instant) -> Arc<ResolvConf> {
        let mut state = self.state.lock().ignore_poison();
        if state
            .checked_at
            .is_some_and(|at| now.saturating_duration_since(at) < CHECK_INTERVAL)
        {
            return state.conf.clone();
        }

        let is_first_check = state.checked_at.is_none();
        state.checked_at = Some(now);
        let stamp = fs::metadata(&self.path).ok().map(|metadata| FileStamp {
            dev: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.len(),
            mtime: (metadata.mtime(), metadata.mtime_nsec()),
        });
        if !is_first_check && stamp == state.stamp {
            return state.conf.clone();
        }

        match fs::read(&self.path) {
            Ok(text) => state.conf = Arc::new(ResolvConf::parse(&String::from_utf8_lossy(&text))),
            Err(e) if is_first_check => {
                tracing::warn!(path = %self.path.display(), error = %e, "cannot read the host's resolvers; asking 127.0.0.1");
            }
            Err(e) => {
                tracing::warn!(path = %self.path.display(), error = %e, "cannot read the host's resolvers; keeping the old ones")
            }
        }
        state.stamp = stamp;
        state.conf.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_read_again_when_it_changed() {
        let path = std::env::temp_dir().join(format!("netd-resolv-{}", std::process::id()));
        let t0 = Instant::now();
        let r = Resolvers::new(path.clone());
        let mut now = t0;
        let mut ask = || {
            now += CHECK_INTERVAL;
            r.get(now)
                .servers
                .iter()
                .map(|s| s.ip().to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(ask(), ["127.0.0.1"], "no file");
        fs::write(&path, "nameserver 192.0.2.1").unwrap();
        assert_eq!(ask(), ["192.0.2.1"]);
        fs::write(&path, "nameserver 192.0.2.22").unwrap();
        assert_eq!(ask(), ["192.0.2.22"]);
        fs::remove_file(&path).unwrap();
        assert_eq!(ask(), ["192.0.2.22"], "kept");
    }
}
