//! Releases of netd, in the order in which they came.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Major and minor number of a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Release(pub u32, pub u32);

impl Release {
    /// Reads a version such as `0.2.0` or `1.0.0-rc1`.
    pub fn read(version: &str) -> Option<Release> {
        let mut numbers = version.split(['.', '-', '+']).map(str::parse);
        Some(Release(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}
