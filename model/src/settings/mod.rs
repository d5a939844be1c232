//! Settings of the whole cluster: values in the log, the same on every node, changeable at run time.
//!
//! A node's own settings (addresses, ports, folders) are in its configuration file.

mod key;
#[cfg(test)]
mod tests;
mod text;

use std::{collections::BTreeMap, net::Ipv4Addr, ops::RangeInclusive, time::Duration};

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

pub use key::Key;

pub use crate::units::{parse_time, show_time};

pub const MAX_SIGNERS: usize = 4;
/// Longest URL of an external signer, bytes.
pub const MAX_URL: usize = 512;
/// Longest certificate of an external signer, bytes.
pub const MAX_PEM: usize = 16 << 10;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

/// Settings of the whole cluster. Times are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ClusterSettings {
    /// Validity of a node's certificate, which is renewed after 50-80 % of it. 10 s to 87,600 h, default 2,160 h (90
    /// days).
    pub cert_expiry_ms: u64,
    /// Interval of heartbeats on a node's stream; four missed ones end the stream. 500 ms to 1 min, default 5 s.
    pub dispatcher_heartbeat_ms: u64,
    /// Number of log entries between two snapshots. 10 to 10,000,000, default 10,000.
    pub snapshot_interval: u64,
    /// Number of log entries kept behind a snapshot, for managers that lag. 0 to 1,000,000, default 500.
    /// Of those, it keeps at most 16 MiB.
    pub log_retention: u64,
    /// Number of states kept of each slot, the present one included. 1 to 100, default 5.
    pub task_history_limit: u64,
    /// Whether managers seal their keys on disk with a key that only users hold. Default: false.
    pub autolock: bool,
    /// Delay between a node's confirmed death and the placement of its slots elsewhere. 0 to 24 h, default 10 s.
    pub node_grace_ms: u64,
    /// The same delay if only the daemon is silent and the host responds. 0 to 720 h, default 10 min.
    pub daemon_grace_ms: u64,
    /// Longest wait until all living nodes have acknowledged a drain. 0 to 5 min, default 5 s.
    pub drain_ack_timeout_ms: u64,
    /// Interval of gossip key rotations. 1 s to 8,760 h, default 12 h.
    pub gossip_key_rotation_ms: u64,
    /// Signers that sign certificates instead of the managers. The first one that answers is used. At most 4, default
    /// none.
    pub external_ca: Vec<ExternalCa>,
    /// Pool for the IPv4 subnets of networks without `--subnet`, /8 to /29. A change affects later networks only.
    ///
    /// The default, 10.64.0.0/11, avoids the ranges that others use by default: Google Cloud's subnets (10.128.0.0/9),
    /// Kubernetes' services and pods (10.96.0.0/12, 10.244.0.0/16, 10.42.0.0/15), AWS and Azure (from 10.0.0.0/16 on,
    ///  172.31.0.0/16), Docker (172.17.0.0/12, 192.168.0.0/16).
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub default_addr_pool: Ipv4Net,
    /// Prefix length of the subnets cut from the pool; a smaller pool is used whole. 8 to 29. A new cluster has
    /// 20, which gives 512 networks. An upgraded one keeps its value.
    pub default_addr_pool_mask_length: u8,
    /// Pool for IPv6 subnets, a /48 that is cut into /64s. Always set in a cluster; default: a random ULA prefix (RFC
    /// 4193).
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub default_addr_pool6: Option<Ipv6Net>,
    /// UDP port of VXLAN on all nodes. A change interrupts the data path for a moment. 1024 to 65535, default 4789 (RFC
    /// 7348).
    pub data_path_port: u16,
}

/// An external signer: receives a certificate request by HTTPS and answers with the certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ExternalCa {
    /// URL, `https://...`, at most 512 bytes.
    pub url: String,
    /// Certificate (PEM) that verifies the signer's HTTPS. Default: the cluster's own CA.
    #[serde(default)]
    pub ca: Option<String>,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        ClusterSettings {
            cert_expiry_ms: 2160 * HOUR,
            dispatcher_heartbeat_ms: 5_000,
            snapshot_interval: 10_000,
            log_retention: 500,
            task_history_limit: 5,
            autolock: false,
            node_grace_ms: 10_000,
            daemon_grace_ms: 10 * MINUTE,
            drain_ack_timeout_ms: 5_000,
            gossip_key_rotation_ms: 12 * HOUR,
            external_ca: Vec::new(),
            default_addr_pool: Ipv4Net::new_assert(Ipv4Addr::new(10, 64, 0, 0), 11),
            default_addr_pool_mask_length: 17,
            default_addr_pool6: None,
            data_path_port: 4789,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Value {
    Time(u64),
    Count(u64),
    Switch(bool),
    Pool(Ipv4Net),
    Pool6(Ipv6Net),
    Signers(Vec<ExternalCa>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub key: Key,
    pub value: Value,
}

/// A setting that was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SettingError {
    /// Cause of the rejection.
    pub message: String,
    /// The valid keys, or the valid range.
    pub hint: String,
}

impl From<SettingError> for crate::ApiError {
    fn from(e: SettingError) -> Self {
        crate::ApiError::new(crate::Code::Invalid, e.message, e.hint)
    }
}

/// Location of a setting and its valid range.
enum SettingField<'a> {
    Time(&'a mut u64, RangeInclusive<u64>),
    Count(&'a mut u64, RangeInclusive<u64>),
    Switch(&'a mut bool),
    Pool(&'a mut Ipv4Net),
    Mask(&'a mut u8, RangeInclusive<u8>),
    Port(&'a mut u16, RangeInclusive<u16>),
    Pool6(&'a mut Option<Ipv6Net>),
    Signers(&'a mut Vec<ExternalCa>),
}

impl ClusterSettings {
    fn slot(&mut self, key: Key) -> SettingField<'_> {
        match key {
            Key::CertExpiry => SettingField::Time(&mut self.cert_expiry_ms, 10_000..=87_600 * HOUR),
            Key::DispatcherHeartbeat => SettingField::Time(&mut self.dispatcher_heartbeat_ms, 500..=MINUTE),
            Key::SnapshotInterval => SettingField::Count(&mut self.snapshot_interval, 10..=10_000_000),
            Key::LogRetention => SettingField::Count(&mut self.log_retention, 0..=1_000_000),
            Key::TaskHistoryLimit => SettingField::Count(&mut self.task_history_limit, 1..=100),
            Key::Autolock => SettingField::Switch(&mut self.autolock),
            Key::NodeGrace => SettingField::Time(&mut self.node_grace_ms, 0..=24 * HOUR),
            Key::DaemonGrace => SettingField::Time(&mut self.daemon_grace_ms, 0..=720 * HOUR),
            Key::DrainAckTimeout => SettingField::Time(&mut self.drain_ack_timeout_ms, 0..=5 * MINUTE),
            Key::GossipKeyRotation => SettingField::Time(&mut self.gossip_key_rotation_ms, 1_000..=8_760 * HOUR),
            Key::ExternalCa => SettingField::Signers(&mut self.external_ca),
            Key::DefaultAddrPool => SettingField::Pool(&mut self.default_addr_pool),
            Key::DefaultAddrPoolMaskLength => SettingField::Mask(&mut self.default_addr_pool_mask_length, 8..=29),
            Key::DataPathPort => SettingField::Port(&mut self.data_path_port, 1024..=u16::MAX),
            Key::DefaultAddrPool6 => SettingField::Pool6(&mut self.default_addr_pool6),
        }
    }

    /// Sets a value. On `Err` (out of range, or the wrong kind) nothing is changed. The log checks whether a pool suits
    /// networks.
    pub fn set(&mut self, change: &Change) -> Result<(), SettingError> {
        let key = change.key;
        let wrong = |why: &str| {
            Err(SettingError {
                message: format!("{}: {why}", key.name()),
                hint: key.hint(),
            })
        };
        match (self.slot(key), &change.value) {
            (SettingField::Time(at, range), Value::Time(v)) => {
                if !range.contains(v) {
                    return wrong(&format!("{} is not {}", show_time(*v), key.range()));
                }
                *at = *v;
            }
            (SettingField::Count(at, range), Value::Count(v)) => {
                if !range.contains(v) {
                    return wrong(&format!("{v} is not {}", key.range()));
                }
                *at = *v;
            }
            (SettingField::Mask(at, range), Value::Count(v)) => match u8::try_from(*v) {
                Ok(v) if range.contains(&v) => *at = v,
                _ => return wrong(&format!("{v} is not {}", key.range())),
            },
            (SettingField::Port(at, range), Value::Count(v)) => match u16::try_from(*v) {
                Ok(v) if range.contains(&v) => *at = v,
                _ => return wrong(&format!("{v} is not {}", key.range())),
            },
            (SettingField::Switch(at), Value::Switch(v)) => *at = *v,
            (SettingField::Pool(at), Value::Pool(v)) => *at = *v,
            (SettingField::Pool6(at), Value::Pool6(v)) => *at = Some(*v),
            (SettingField::Signers(at), Value::Signers(v)) => {
                if let Some(why) = wrong_signers(v) {
                    return wrong(&why);
                }
                v.clone_into(at);
            }
            _ => return wrong("the value has the wrong type"),
        }
        Ok(())
    }

    /// Checks all values against their ranges, since those of `cluster init` come from files and flags.
    pub fn check(&self) -> Result<(), SettingError> {
        let (mut all, mut scratch) = (self.clone(), ClusterSettings::default());
        for key in Key::ALL {
            let value = match all.slot(*key) {
                SettingField::Time(v, _) => Value::Time(*v),
                SettingField::Count(v, _) => Value::Count(*v),
                SettingField::Mask(v, _) => Value::Count(u64::from(*v)),
                SettingField::Port(v, _) => Value::Count(u64::from(*v)),
                SettingField::Switch(v) => Value::Switch(*v),
                SettingField::Pool(v) => Value::Pool(*v),
                SettingField::Pool6(Some(v)) => Value::Pool6(*v),
                SettingField::Pool6(None) => continue,
                SettingField::Signers(v) => Value::Signers(v.clone()),
            };
            scratch.set(&Change { key: *key, value })?;
        }
        Ok(())
    }

    /// All settings as text that [`Change::parse`] accepts.
    pub fn list(&self) -> Vec<(Key, String)> {
        let mut all = self.clone();
        Key::ALL.iter().map(|k| (*k, text::show(&all.slot(*k)))).collect()
    }

    pub fn dispatcher_heartbeat(&self) -> Duration {
        Duration::from_millis(self.dispatcher_heartbeat_ms)
    }
    pub fn node_grace(&self) -> Duration {
        Duration::from_millis(self.node_grace_ms)
    }
    pub fn daemon_grace(&self) -> Duration {
        Duration::from_millis(self.daemon_grace_ms)
    }
    pub fn drain_ack_timeout(&self) -> Duration {
        Duration::from_millis(self.drain_ack_timeout_ms)
    }
}

/// `default-addr-pool` may list several pools, with commas. Leaves the first in `settings` and returns the others, which
/// are [`crate::fields::ClusterFields::further_addr_pools`]. `None` if the key is absent.
pub fn take_further_pools(settings: &mut BTreeMap<String, String>) -> Result<Option<Vec<Ipv4Net>>, SettingError> {
    let key = Key::DefaultAddrPool.name();
    let Some(text) = settings.get_mut(key) else {
        return Ok(None);
    };
    let mut further = Vec::new();
    for pool in text.split(',').skip(1) {
        if let Value::Pool(pool) = Change::parse(key, pool)?.value {
            further.push(pool);
        }
    }
    text.truncate(text.find(',').unwrap_or(text.len()));
    Ok(Some(further))
}

fn wrong_signers(all: &[ExternalCa]) -> Option<String> {
    if all.len() > MAX_SIGNERS {
        return Some(format!("{} signers, more than {MAX_SIGNERS}", all.len()));
    }
    all.iter().find_map(|s| {
        let url = s.url.chars().take(80).collect::<String>();
        if s.url.len() > MAX_URL || !s.url.starts_with("https://") || s.url.chars().any(char::is_whitespace) {
            return Some(format!("{url:?} is no https:// URL of at most {MAX_URL} bytes"));
        }
        let pem = s.ca.as_deref()?;
        (pem.len() > MAX_PEM || !pem.contains("-----BEGIN CERTIFICATE-----"))
            .then(|| format!("the cacert of {url} is no PEM certificate of at most {MAX_PEM} bytes"))
    })
}

/// The key of a setting that is no field of [`ClusterSettings`]; see `api::worker_access`.
pub const WORKER_ACCESS: &str = "worker-access";
