//! The configuration's sections on access to the API.
//!
//! `[socket]` grants roles on netd's Unix socket to groups of the host. `[audit]` configures the audit log's files.

use std::{collections::BTreeMap, num::NonZeroU8, path::PathBuf};

use model::{api::CallerRole, units};
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::ConfigError;

const MIN_AUDIT_FILE_BYTES: u64 = 4096;

/// `[socket]`: the groups that have each role. Default: none, so only root may connect.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SocketSection {
    read: Vec<Group>,
    operate: Vec<Group>,
    administer: Vec<Group>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "expected the name or the gid of a group")]
enum Group {
    Id(u32),
    Name(String),
}

#[derive(Debug, thiserror::Error)]
enum GroupError {
    #[error("names the group {0:?}, which this host does not have")]
    Unknown(String),
    #[error("names the group {0:?}, which cannot be looked up: {1}")]
    Lookup(String, nix::Error),
}

impl Group {
    /// Resolves the group on this host. An unknown name that is a number counts as a gid.
    fn gid(&self) -> Result<u32, GroupError> {
        match self {
            Group::Id(gid) => Ok(*gid),
            Group::Name(name) => match nix::unistd::Group::from_name(name) {
                Ok(Some(group)) => Ok(group.gid.as_raw()),
                Ok(None) => name.parse().map_err(|_| GroupError::Unknown(name.clone())),
                Err(e) => Err(GroupError::Lookup(name.clone(), e)),
            },
        }
    }
}

impl SocketSection {
    /// Yields each group with its configuration key and its role, from the lowest role to the highest.
    fn groups(&self) -> impl Iterator<Item = (&'static str, CallerRole, &Group)> {
        [
            ("socket.read", CallerRole::Read, &self.read),
            ("socket.operate", CallerRole::Operate, &self.operate),
            ("socket.administer", CallerRole::Administer, &self.administer),
        ]
        .into_iter()
        .flat_map(|(key, role, groups)| groups.iter().map(move |group| (key, role, group)))
    }

    /// Returns the highest role of each gid. Skips unknown groups, which [`crate::Config::faults`] reports.
    pub fn roles(&self) -> BTreeMap<u32, CallerRole> {
        self.groups()
            .filter_map(|(_, role, group)| Some((group.gid().ok()?, role)))
            .collect()
    }

    /// Returns an error for each group that cannot be resolved.
    pub(crate) fn faults(&self) -> impl Iterator<Item = ConfigError> {
        self.groups().filter_map(|(key, _, group)| {
            Some(ConfigError::Value {
                key,
                why: group.gid().err()?.to_string(),
                hint: "a gid, or create the group with groupadd and restart netd",
            })
        })
    }
}

/// `[audit]`: where the audit log is written, and how it is rotated.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditSection {
    /// Default: `audit` in the state directory.
    pub dir: Option<PathBuf>,
    /// Size at which a file is rotated, in bytes. At least 4K, default 8M.
    #[serde(deserialize_with = "file_size")]
    pub max_size: u64,
    /// Rotated files kept of each log. Default 3.
    pub keep: NonZeroU8,
}

impl Default for AuditSection {
    fn default() -> Self {
        AuditSection {
            dir: None,
            max_size: 8 << 20,
            keep: NonZeroU8::new(3).expect("3 is not 0"),
        }
    }
}

/// Accepts a number of bytes, or a string such as `"8M"`.
fn file_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let size = units::parse_size(&text).filter(|size| *size >= MIN_AUDIT_FILE_BYTES);
    size.ok_or_else(|| D::Error::custom(format!("{text:?} is not a size of at least 4K")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_its_highest_role_and_an_unknown_one_has_none() {
        let text = "administer = ['no-such-group']\noperate = ['root']\nread = [0, 7, '8']";
        let section: SocketSection = toml::from_str(text).unwrap();
        let roles = [(0, CallerRole::Operate), (7, CallerRole::Read), (8, CallerRole::Read)];
        assert_eq!(section.roles(), roles.into());
        let faults: Vec<String> = section.faults().map(|fault| fault.to_string()).collect();
        assert!(faults.len() == 1 && faults[0].contains("no-such-group"), "{faults:?}");
    }
}
