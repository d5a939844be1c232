//! The fixes that `--fix` applies. None cuts a connection, opens a port or deletes data.

use std::{error::Error, fs, os::unix::fs::PermissionsExt, path::PathBuf};

use kernel::sysctl;
use model::api::{DoctorVerdict, Finding};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Remedy {
    /// Raises sysctls to these values, until the next boot.
    Raise(Vec<(String, u64)>),
    /// Leaves a folder to its owner alone.
    Protect(PathBuf),
}

impl Remedy {
    pub(super) fn offer(&self, finding: Finding) -> Finding {
        Finding {
            fix: self.command(),
            fixable: self.is_possible(),
            ..finding
        }
    }

    /// Returns `None` if this process cannot apply it.
    pub(super) fn apply(&self, finding: Finding) -> Option<Finding> {
        let (verdict, reason) = match self.is_possible().then(|| self.write())? {
            Ok(()) => (DoctorVerdict::Fixed, finding.reason),
            Err(e) => (
                DoctorVerdict::Skipped,
                format!("the fix failed: {}", model::error::chain(&*e)),
            ),
        };
        Some(Finding {
            verdict,
            reason,
            fix: self.command(),
            ..finding
        })
    }

    fn command(&self) -> String {
        match self {
            Remedy::Raise(limits) => limits.iter().fold("sysctl -w".to_owned(), |line, (key, value)| {
                format!("{line} {}={value}", key.replace('/', "."))
            }),
            Remedy::Protect(folder) => format!("sudo chmod 700 {}", folder.display()),
        }
    }

    /// The limits of the whole machine are absent or read-only outside its initial network namespace.
    fn is_possible(&self) -> bool {
        let writable = |key| fs::metadata(format!("/proc/sys/{key}")).is_ok_and(|m| !m.permissions().readonly());
        match self {
            Remedy::Raise(limits) => limits.iter().all(|(key, _)| writable(key)),
            Remedy::Protect(_) => true,
        }
    }

    fn write(&self) -> Result<(), Box<dyn Error>> {
        match self {
            Remedy::Raise(limits) => {
                for (key, value) in limits {
                    if sysctl::read(key)?.unwrap_or_default().parse::<u64>()? < *value {
                        sysctl::set(key, &value.to_string())?;
                    }
                }
            }
            Remedy::Protect(folder) => fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?,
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
        let raise = |key: &str, to| Remedy::Raise(vec![(key.to_owned(), to)]).apply(Check::CONNTRACK.failed("", ""));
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
