//! Restores host sysctls that only one of the data paths needs.
//!
//! `forwarding` and `accept_ra` are never restored: both data paths need them, and other software may have come to rely
//! on them. Sysctls of netd's own devices disappear with the devices.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use kernel::sysctl::{self, SysctlError};
use overlay::Sysctl;

/// The sysctls to restore, by the last part of their key.
const OWN: [&str; 3] = ["accept_local", "route_localnet", "send_redirects"];

/// The original values, saved in the state directory to survive a restart.
#[derive(Debug)]
pub(crate) struct SysctlRestore {
    file: PathBuf,
    was: BTreeMap<String, FormerValue>,
}

/// A setting that netd has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FormerValue {
    before: String,
    ours: String,
}

impl SysctlRestore {
    pub(crate) fn open(state_dir: &Path) -> SysctlRestore {
        let file = state_dir.join("former-settings");
        let was = std::fs::read_to_string(&file).map(|t| parse(&t)).unwrap_or_default();
        SysctlRestore { file, was }
    }

    /// Records the original values. Call before a pass sets `wanted`.
    pub(crate) fn note(&mut self, wanted: &BTreeMap<String, Sysctl>) -> Result<(), SysctlError> {
        let before = self.was.clone();
        for (key, sysctl) in wanted.iter().filter(|(key, _)| is_own(key)) {
            let now = sysctl::read(key)?;
            note(&mut self.was, key, now.as_deref(), sysctl.value);
        }
        if self.was != before {
            self.write();
        }
        Ok(())
    }

    /// Restores sysctls that are no longer wanted. Returns the number of writes.
    pub(crate) fn give_back(&mut self, wanted: &BTreeMap<String, Sysctl>) -> Result<u64, SysctlError> {
        let due: Vec<String> = self.was.keys().filter(|k| !wanted.contains_key(*k)).cloned().collect();
        let mut writes = 0;
        for key in &due {
            let Some(was) = self.was.get(key) else { continue };
            // Leave a value that someone else has changed since.
            if sysctl::read(key)?.as_ref() == Some(&was.ours) {
                writes += u64::from(sysctl::set(key, &was.before)?);
            }
            self.was.remove(key);
        }
        if !due.is_empty() {
            self.write();
        }
        Ok(writes)
    }

    fn write(&self) {
        let lines: String = self
            .was
            .iter()
            .map(|(k, w)| format!("{k} {} {}\n", w.before, w.ours))
            .collect();
        if let Err(e) = netd_config::write_atomic(&self.file, lines.as_bytes(), 0o600) {
            tracing::warn!("{}: {e}", self.file.display());
        }
    }
}

fn is_own(key: &str) -> bool {
    let mut parts = key.split('/').rev();
    let (last, device) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    OWN.contains(&last) && matches!(device, "lo" | "all")
}

/// Records the original of a sysctl that changes from `now` to `ours`.
fn note(was: &mut BTreeMap<String, FormerValue>, key: &str, now: Option<&str>, ours: &str) {
    // An equal value needs no record. Any other is the value to restore, even if it was set after ours.
    if let Some(now) = now.filter(|now| *now != ours) {
        let (before, ours) = (now.to_owned(), ours.to_owned());
        was.insert(key.to_owned(), FormerValue { before, ours });
    }
}

/// Parses lines of key, original value and our value. Skips damaged lines.
fn parse(text: &str) -> BTreeMap<String, FormerValue> {
    let line = |line: &str| {
        let mut words = line.split_whitespace().map(str::to_owned);
        let (key, before, ours) = (words.next()?, words.next()?, words.next()?);
        is_own(&key).then_some((key, FormerValue { before, ours }))
    };
    text.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "net/ipv4/conf/lo/accept_local";

    fn wanted() -> BTreeMap<String, Sysctl> {
        [KEY, "net/ipv4/conf/eth0/forwarding"]
            .map(|k| (k.to_owned(), Sysctl::is("1")))
            .into()
    }

    /// Runs `f` in a new network namespace with a host's initial sysctls.
    fn alone(f: impl FnOnce(&Path) + Send) {
        let dir = std::env::temp_dir().join(format!("netd-former-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        kernel::netns::run_in_new(|| f(&dir)).unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_setting_is_given_back_also_after_a_restart() {
        alone(|dir| {
            let mut former = SysctlRestore::open(dir);
            former.note(&wanted()).unwrap();
            assert!(sysctl::set(KEY, "1").unwrap());
            // The record survives another pass and a restart.
            former.note(&wanted()).unwrap();
            let mut former = SysctlRestore::open(dir);
            assert_eq!(former.give_back(&wanted()).unwrap(), 0, "it is still wanted");
            assert_eq!(former.give_back(&BTreeMap::new()).unwrap(), 1);
            assert_eq!(sysctl::read(KEY).unwrap().as_deref(), Some("0"));
            assert_eq!(SysctlRestore::open(dir).was, BTreeMap::new());
        });
    }

    #[test]
    fn what_others_set_stays() {
        let mut was = BTreeMap::new();
        note(&mut was, KEY, Some("1"), "1");
        assert!(was.is_empty(), "the operator had it so");
        note(&mut was, KEY, Some("0"), "1");
        note(&mut was, KEY, Some("1"), "1");
        assert_eq!(was.get(KEY).map(|w| w.before.as_str()), Some("0"));
        note(&mut was, KEY, None, "1");
        assert_eq!(was.len(), 1, "a kernel without it");
        assert_eq!(
            parse("net/ipv4/conf/lo/accept_local 0\nnet/core/x 0 1\n"),
            BTreeMap::new()
        );
        assert!(!is_own("net/ipv4/conf/nvh7/route_localnet") && !is_own("net/ipv4/conf/all/forwarding"));
    }
}
