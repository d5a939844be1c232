//! Load balancing of a service.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::ids::BadValue;

/// How new flows are spread over a service's ready tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Lb {
    /// Consistent hashing over the client's address and port (Maglev, NSDI 2016). Every node chooses the same task, and
    /// few flows move when tasks come and go.
    #[default]
    Maglev,
    /// Round robin.
    Rr,
    /// Round robin, by each endpoint's weight times the `netd.weight` label of its node.
    Wrr,
    /// The task with the fewest flows.
    Lc,
    /// The task with the fewest flows in relation to that weight.
    Wlc,
    /// Hashing over the client's address: a client stays with its task.
    Sh,
}

impl Lb {
    pub const ALL: [Lb; 6] = [Lb::Maglev, Lb::Rr, Lb::Wrr, Lb::Lc, Lb::Wlc, Lb::Sh];
    /// Node label with the weight of its tasks, 0 to [`Lb::MAX_WEIGHT`], default 1.
    pub const WEIGHT: &str = "netd.weight";
    pub const MAX_WEIGHT: u16 = u16::MAX;

    /// Whether the log's original layout has this value.
    pub const fn is_original(self) -> bool {
        match self {
            Lb::Maglev | Lb::Rr | Lb::Wrr | Lb::Lc | Lb::Wlc | Lb::Sh => true,
        }
    }

    /// For help texts.
    pub const fn summary(self) -> &'static str {
        match self {
            Lb::Maglev => "hash of client address and port",
            Lb::Rr => "round robin",
            Lb::Wrr => "weighted round robin",
            Lb::Lc => "least connections",
            Lb::Wlc => "weighted least connections",
            Lb::Sh => "hash of client address",
        }
    }

    pub const fn word(self) -> &'static str {
        match self {
            Lb::Maglev => "maglev",
            Lb::Rr => "rr",
            Lb::Wrr => "wrr",
            Lb::Lc => "lc",
            Lb::Wlc => "wlc",
            Lb::Sh => "sh",
        }
    }
}

impl fmt::Display for Lb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

impl FromStr for Lb {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        Lb::ALL
            .into_iter()
            .find(|l| l.word() == s)
            .ok_or_else(|| BadValue::new("balancing", s, "is none of maglev, rr, wrr, lc, wlc, sh", "maglev"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_again() {
        for lb in Lb::ALL {
            assert_eq!(lb.to_string().parse(), Ok(lb));
            assert_eq!(serde_json::to_string(&lb).unwrap(), format!("\"{lb}\""));
        }
        assert!("random".parse::<Lb>().unwrap_err().to_string().contains("wlc"));
    }
}
