//! The fixes that `netctl doctor --fix` applies. None cuts a connection, opens a port or deletes data.

use std::{error::Error, fs, os::unix::fs::PermissionsExt, path::PathBuf};

use kernel::sysctl;
use model::api::{DoctorVerdict, Finding};
use netd_util::shell::Word;

/// A change to the host that resolves a finding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Remedy {
    /// Raises sysctls to these values, until the next boot.
    RaiseSysctls(Vec<(String, u64)>),
    /// Makes a directory accessible only to its owner.
    RestrictDirectory(PathBuf),
}

impl Remedy {
    /// Adds the equivalent command to `finding`, and whether `--fix` could apply it. Changes nothing on the host.
    pub(super) fn offer(&self, finding: Finding) -> Finding {
        Finding {
            fix: self.command(),
            fixable: self.is_possible(),
            ..finding
        }
    }

    /// Applies the remedy, and returns `finding` with the outcome. Returns `None` if this process cannot apply it.
    pub(super) fn apply(&self, finding: Finding) -> Option<Finding> {
        if !self.is_possible() {
            return None;
        }

        let (verdict, reason) = match self.execute() {
            Ok(()) => (DoctorVerdict::Fixed, finding.reason),
            Err(e) => (
                DoctorVerdict::Skipped,
                format!("the fix failed: {}", kernel::explain(&*e)),
            ),
        };
        Some(Finding {
            verdict,
            reason,
            fix: self.command(),
            ..finding
        })
    }

    /// Returns the shell command with the same effect.
    fn command(&self) -> String {
        match self {
            Remedy::RaiseSysctls(limits) => limits.iter().fold("sysctl -w".to_owned(), |line, (key, value)| {
                format!("{line} {}={value}", key.replace('/', "."))
            }),
            Remedy::RestrictDirectory(dir) => format!("sudo chmod 700 {}", Word(dir.display())),
        }
    }

    /// Whether this process can apply the remedy. Machine-wide sysctls are absent or read-only outside the
    /// initial network namespace.
    fn is_possible(&self) -> bool {
        let writable = |key| fs::metadata(format!("/proc/sys/{key}")).is_ok_and(|m| !m.permissions().readonly());
        match self {
            Remedy::RaiseSysctls(limits) => limits.iter().all(|(key, _)| writable(key)),
            Remedy::RestrictDirectory(_) => true,
        }
    }

    fn execute(&self) -> Result<(), Box<dyn Error>> {
        match self {
            Remedy::RaiseSysctls(limits) => {
                for (key, value) in limits {
                    let current: u64 = sysctl::read(key)?.unwrap_or_default().parse()?;
                    if current < *value {
                        sysctl::set(key, &value.to_string())?;
                    }
                }
            }
            Remedy::RestrictDirectory(dir) => fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::Check;

    #[test]
    fn a_limit_is_raised_and_never_lowered() {
        // Each namespace has a value of its own.
        const KEY: &str = "net/core/somaxconn";
        let raise =
            |key: &str, to| Remedy::RaiseSysctls(vec![(key.to_owned(), to)]).apply(Check::CONNTRACK.failed("", ""));
        kernel::netns::run_in_new(|| {
            for to in [9000, 10] {
                assert_eq!(raise(KEY, to).unwrap().verdict, DoctorVerdict::Fixed);
                assert_eq!(sysctl::read(KEY).unwrap().unwrap(), "9000");
            }
            assert_eq!(raise("net/core/absent", 1), None);
        })
        .unwrap();
    }
}
