//! A place in a change log, from which a client can resume its watch.
//!
//! Its text is four hexadecimal numbers, joined by dashes. Clients treat it as opaque.

use std::{fmt, str::FromStr};

use model::BadValue;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// See [`cluster_prefix`].
    pub(super) cluster: u64,
    /// Random id of the log.
    pub(super) log: u64,
    /// Revision of the intent that the last change came from; 0 before the first batch.
    pub(super) revision: u64,
    /// Number of changes so far.
    pub(super) sequence: u64,
}

/// The first 32 bits of a cluster's id.
pub(super) fn cluster_prefix(cluster: &str) -> u64 {
    cluster
        .get(..8)
        .and_then(|hex| u64::from_str_radix(hex, 16).ok())
        .unwrap_or(0)
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:x}-{:x}-{:x}-{:x}",
            self.cluster, self.log, self.revision, self.sequence
        )
    }
}

impl FromStr for Position {
    type Err = BadValue;
    fn from_str(text: &str) -> Result<Self, BadValue> {
        let numbers: Option<Vec<u64>> = text.split('-').map(|hex| u64::from_str_radix(hex, 16).ok()).collect();
        match numbers.as_deref() {
            Some(&[cluster, log, revision, sequence]) => Ok(Position {
                cluster,
                log,
                revision,
                sequence,
            }),
            _ => Err(BadValue::new(
                "resume",
                text,
                "is not a position",
                "the position of a watch's line, or a list's header netd-position",
            )),
        }
    }
}
