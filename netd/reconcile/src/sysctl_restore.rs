//! Restores the host's sysctls when netd no longer needs them.
//!
//! `accept_ra` stays, since another program may have made the host a router meanwhile. Sysctls of netd's own devices
//! disappear with the devices.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use kernel::sysctl::{self, SysctlError};
use overlay::{Sysctl, names::is_netd_device};

/// The sysctls of devices to restore, by the last part of their key.
const RESTORED: [&str; 3] = ["accept_local", "route_localnet", "send_redirects"];

/// The original values, saved in the state directory to survive a restart.
#[derive(Debug)]
pub(crate) struct SysctlRestore {
    file: PathBuf,
    changed: BTreeMap<String, ChangedSysctl>,
}

/// A setting that netd has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ChangedSysctl {
    before: String,
    ours: String,
}

impl SysctlRestore {
    pub(crate) fn open(state_dir: &Path) -> SysctlRestore {
        let file = state_dir.join("former-settings");
        let changed = std::fs::read_to_string(&file)
            .map(|text| parse(&text))
            .unwrap_or_default();
        SysctlRestore { file, changed }
    }

    /// Records the original values. Call before a pass sets `wanted`.
    pub(crate) fn record_originals(&mut self, wanted: &BTreeMap<String, Sysctl>) -> Result<(), SysctlError> {
        let before = self.changed.clone();
        for (key, sysctl) in wanted.iter().filter(|(key, _)| is_restored(key)) {
            let current = sysctl::read(key)?;
            record_original(&mut self.changed, key, current.as_deref(), sysctl.value);
        }
        if self.changed != before {
            self.save();
        }
        Ok(())
    }

    /// Restores sysctls that are no longer wanted. Returns the number of writes.
    pub(crate) fn restore_unwanted(&mut self, wanted: &BTreeMap<String, Sysctl>) -> Result<u64, SysctlError> {
        let unwanted: Vec<String> = self
            .changed
            .keys()
            .filter(|key| !wanted.contains_key(*key))
            .cloned()
            .collect();

        let mut writes = 0;
        for key in &unwanted {
            let Some(change) = self.changed.get(key) else { continue };
            // Leave a value that someone else has changed since.
            if sysctl::read(key)?.as_ref() == Some(&change.ours) {
                writes += u64::from(sysctl::set(key, &change.before)?);
            }
            self.changed.remove(key);
        }

        if !unwanted.is_empty() {
            self.save();
        }
        Ok(writes)
    }

    fn save(&self) {
        let lines: String = self
            .changed
            .iter()
            .map(|(key, change)| format!("{key} {} {}\n", change.before, change.ours))
            .collect();
        if let Err(e) = netd_config::write_atomic(&self.file, lines.as_bytes(), 0o600) {
            tracing::warn!("{}: {e}", self.file.display());
        }
    }
}

fn is_restored(key: &str) -> bool {
    let mut parts = key.split('/').rev();
    let last = parts.next().unwrap_or_default();
    let device = parts.next().unwrap_or_default();
    let is_forwarding = matches!(last, "forwarding" | "force_forwarding") && !is_netd_device(device);
    is_forwarding || key == overlay::ipvs::EARLY_DEMUX || (RESTORED.contains(&last) && matches!(device, "lo" | "all"))
}

/// Records the original of a sysctl that changes from `current` to `ours`.
fn record_original(changed: &mut BTreeMap<String, ChangedSysctl>, key: &str, current: Option<&str>, ours: &str) {
    // An equal value needs no record. Any other is the value to restore, even if it was set after ours.
    if let Some(current) = current.filter(|current| *current != ours) {
        let before = current.to_owned();
        let ours = ours.to_owned();
        changed.insert(key.to_owned(), ChangedSysctl { before, ours });
    }
}

/// Parses lines of key, original value and our value. Skips damaged lines.
fn parse(text: &str) -> BTreeMap<String, ChangedSysctl> {
    let line = |line: &str| {
        let mut words = line.split_whitespace().map(str::to_owned);
        let key = words.next()?;
        let before = words.next()?;
        let ours = words.next()?;
        is_restored(&key).then_some((key, ChangedSysctl { before, ours }))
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
    fn in_new_namespace(f: impl FnOnce(&Path) + Send) {
        let dir = std::env::temp_dir().join(format!("netd-former-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        kernel::netns::run_in_new(|| f(&dir)).unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_setting_is_given_back_also_after_a_restart() {
        in_new_namespace(|dir| {
            let mut restore = SysctlRestore::open(dir);
            restore.record_originals(&wanted()).unwrap();
            assert!(sysctl::set(KEY, "1").unwrap());
            // The record survives another pass and a restart.
            restore.record_originals(&wanted()).unwrap();
            let mut restore = SysctlRestore::open(dir);
            assert_eq!(restore.restore_unwanted(&wanted()).unwrap(), 0, "it is still wanted");
            assert_eq!(restore.restore_unwanted(&BTreeMap::new()).unwrap(), 1);
            assert_eq!(sysctl::read(KEY).unwrap().as_deref(), Some("0"));
            assert_eq!(SysctlRestore::open(dir).changed, BTreeMap::new());
        });
    }

    #[test]
    fn what_others_set_stays() {
        let mut changed = BTreeMap::new();
        record_original(&mut changed, KEY, Some("1"), "1");
        assert!(changed.is_empty(), "the operator had it so");
        record_original(&mut changed, KEY, Some("0"), "1");
        record_original(&mut changed, KEY, Some("1"), "1");
        assert_eq!(changed.get(KEY).map(|w| w.before.as_str()), Some("0"));
        record_original(&mut changed, KEY, None, "1");
        assert_eq!(changed.len(), 1, "a kernel without it");
        assert_eq!(
            parse("net/ipv4/conf/lo/accept_local 0\nnet/core/x 0 1\n"),
            BTreeMap::new()
        );
        assert!(!is_restored("net/ipv4/conf/nvh7/route_localnet") && !is_restored("net/ipv4/conf/nx0/forwarding"));
    }
}
