//! Options for a service's traffic: balancing, source address, allowed clients, timeouts of idle flows.

use std::{collections::BTreeSet, fmt, str::FromStr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Lb;
use crate::ids::BadValue;

/// How the data path treats a service's flows. [`super::ServiceSpec`] explains the fields.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Traffic {
    pub lb: Lb,
    pub source_ip: SourceIp,
    pub allow_from: BTreeSet<IpNet>,
    pub timeouts: Timeouts,
    pub sticky: Option<Sticky>,
}

/// Sends the new flows of a client address to the task that got its last one, while that task takes new flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Sticky {
    /// How long a node remembers an idle client, in seconds, 1 to 2,073,600. Default: 10,800 (3 h).
    pub timeout_s: u32,
}

impl Default for Sticky {
    fn default() -> Self {
        Sticky { timeout_s: 3 * 3600 }
    }
}

impl Traffic {
    /// Most prefixes in [`Traffic::allow_from`].
    pub const MAX_ALLOW_FROM: usize = 256;
}

/// Source address that backends see on flows to a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", schemars(extend("enum" = ["preserve", "masquerade"])))]
pub enum SourceIp {
    /// The client's address.
    #[default]
    Preserve,
    /// The address of the node that the client connected to, for backends that accept only known addresses.
    Masquerade,
}

impl SourceIp {
    pub const fn word(self) -> &'static str {
        match self {
            SourceIp::Preserve => "preserve",
            SourceIp::Masquerade => "masquerade",
        }
    }
}

impl fmt::Display for SourceIp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

impl FromStr for SourceIp {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let bad = |why| Err(BadValue::new("source address", s, why, "--source-ip preserve"));
        match s {
            "preserve" => Ok(SourceIp::Preserve),
            "masquerade" => Ok(SourceIp::Masquerade),
            // See docs/design/datapaths.md, "Rejected alternatives".
            "direct" => bad(
                "is not supported: a task's node would answer with the address of the node that was asked, which networks with \
                 reverse path filters, clouds and address translators drop, and nothing finds out yet whether this \
                 network lets it pass; nor can direct routing lead a port to another one",
            ),
            _ => bad("is neither preserve nor masquerade"),
        }
    }
}

impl From<SourceIp> for String {
    fn from(s: SourceIp) -> String {
        s.word().to_owned()
    }
}

impl TryFrom<String> for SourceIp {
    type Error = BadValue;
    fn try_from(s: String) -> Result<Self, BadValue> {
        s.parse()
    }
}

/// Timeouts of a service's idle flows, in seconds, 1 to 2,073,600 (24 days). A network has one set of timeouts, so the
/// longest of its services' values applies there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Timeouts {
    /// Established TCP connections. Default: 7,440 (2 h 4 min).
    pub tcp_s: Option<u32>,
    /// TCP connections after the first FIN. Default: 120.
    pub tcp_fin_s: Option<u32>,
    /// UDP flows. Default: 300.
    pub udp_s: Option<u32>,
}

impl Timeouts {
    /// 24 days. IPVS accepts what fits into 31 bits at 1,000 ticks a second (`ip_vs_set_timeout` in
    /// net/netfilter/ipvs/ip_vs_ctl.c).
    pub const MAX: u32 = 24 * 24 * 3600;

    /// Timeouts of a network: the longest of each kind, so that no flow expires before its service's timeout.
    pub fn kept<'t>(all: impl IntoIterator<Item = &'t Timeouts>) -> FlowTimeouts {
        let usual = FlowTimeouts::USUAL;
        let each = all.into_iter().map(|t| FlowTimeouts {
            tcp_s: t.tcp_s.unwrap_or(usual.tcp_s),
            tcp_fin_s: t.tcp_fin_s.unwrap_or(usual.tcp_fin_s),
            udp_s: t.udp_s.unwrap_or(usual.udp_s),
        });
        let longest = each.reduce(|a, b| FlowTimeouts {
            tcp_s: a.tcp_s.max(b.tcp_s),
            tcp_fin_s: a.tcp_fin_s.max(b.tcp_fin_s),
            udp_s: a.udp_s.max(b.udp_s),
        });
        longest.unwrap_or(usual)
    }

    pub fn fit(&self) -> bool {
        let all = [self.tcp_s, self.tcp_fin_s, self.udp_s];
        all.into_iter().flatten().all(|s| (1..=Timeouts::MAX).contains(&s))
    }
}

/// Timeouts of idle flows on a network, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FlowTimeouts {
    /// Established TCP connections.
    pub tcp_s: u32,
    /// TCP connections after the first FIN.
    pub tcp_fin_s: u32,
    /// UDP flows.
    pub udp_s: u32,
}

impl FlowTimeouts {
    /// TCP: the minimum for address translators, so that keepalives, sent every 2 hours, arrive in time (RFC 5382,
    /// REQ-5). UDP: RFC 4787, REQ-5. After FIN: the kernel's own value.
    pub const USUAL: FlowTimeouts = FlowTimeouts {
        tcp_s: 2 * 3600 + 4 * 60,
        tcp_fin_s: 2 * 60,
        udp_s: 5 * 60,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_again() {
        for s in [SourceIp::Preserve, SourceIp::Masquerade] {
            assert_eq!(s.to_string().parse(), Ok(s));
            let json = serde_json::to_string(&s).unwrap();
            assert_eq!(json, format!("\"{s}\""));
            assert_eq!(serde_json::from_str::<SourceIp>(&json).unwrap(), s);
        }
        let no = "snat".parse::<SourceIp>().unwrap_err().to_string();
        assert!(no.contains("neither preserve nor masquerade"), "{no}");
    }

    #[test]
    fn direct_is_refused_with_its_reason_and_a_way_out() {
        for no in [
            "direct".parse::<SourceIp>().unwrap_err().to_string(),
            serde_json::from_str::<SourceIp>("\"direct\"").unwrap_err().to_string(),
        ] {
            for word in ["reverse path", "lead a port to another", "use --source-ip preserve"] {
                assert!(no.contains(word), "{no}");
            }
        }
    }

    #[test]
    fn the_longest_counts_and_who_says_nothing_keeps_the_usual() {
        let of = |tcp_s, udp_s| Timeouts {
            tcp_s,
            udp_s,
            tcp_fin_s: None,
        };
        assert_eq!(Timeouts::kept([]), FlowTimeouts::USUAL);
        let kept = Timeouts::kept(&[of(Some(60), Some(30)), of(Some(90), Some(20))]);
        assert_eq!((kept.tcp_s, kept.tcp_fin_s, kept.udp_s), (90, 120, 30));
        let kept = Timeouts::kept(&[of(Some(60), Some(3600)), of(None, None)]);
        assert_eq!((kept.tcp_s, kept.udp_s), (7440, 3600));
        assert!(of(Some(1), Some(Timeouts::MAX)).fit());
        assert!(!of(Some(0), None).fit() && !of(None, Some(Timeouts::MAX + 1)).fit());
    }
}
