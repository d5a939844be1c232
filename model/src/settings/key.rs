use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Change, ClusterSettings, SettingError, SettingField, show_time, text};

/// Key of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Key {
    CertExpiry,
    DispatcherHeartbeat,
    SnapshotInterval,
    LogRetention,
    TaskHistoryLimit,
    Autolock,
    NodeGrace,
    DaemonGrace,
    DrainAckTimeout,
    GossipKeyRotation,
    ExternalCa,
    DefaultAddrPool,
    DefaultAddrPoolMaskLength,
    #[serde(rename = "default-addr-pool6")]
    DefaultAddrPool6,
    DataPathPort,
}

impl Key {
    /// All keys in display order.
    pub const ALL: &[Key] = &[
        Key::CertExpiry,
        Key::ExternalCa,
        Key::Autolock,
        Key::GossipKeyRotation,
        Key::DispatcherHeartbeat,
        Key::NodeGrace,
        Key::DaemonGrace,
        Key::DrainAckTimeout,
        Key::TaskHistoryLimit,
        Key::SnapshotInterval,
        Key::LogRetention,
        Key::DefaultAddrPool,
        Key::DefaultAddrPoolMaskLength,
        Key::DefaultAddrPool6,
        Key::DataPathPort,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Key::CertExpiry => "cert-expiry",
            Key::DispatcherHeartbeat => "dispatcher-heartbeat",
            Key::SnapshotInterval => "snapshot-interval",
            Key::LogRetention => "log-retention",
            Key::TaskHistoryLimit => "task-history-limit",
            Key::Autolock => "autolock",
            Key::NodeGrace => "node-grace",
            Key::DaemonGrace => "daemon-grace",
            Key::DrainAckTimeout => "drain-ack-timeout",
            Key::GossipKeyRotation => "gossip-key-rotation",
            Key::ExternalCa => "external-ca",
            Key::DefaultAddrPool => "default-addr-pool",
            Key::DefaultAddrPoolMaskLength => "default-addr-pool-mask-length",
            Key::DefaultAddrPool6 => "default-addr-pool6",
            Key::DataPathPort => "data-path-port",
        }
    }

    /// Description in one line.
    pub const fn help(self) -> &'static str {
        match self {
            Key::CertExpiry => "lifetime of a node's certificate; netd renews it at 50-80 % of that",
            Key::DispatcherHeartbeat => {
                "interval of the heartbeats on a node's stream to the managers; four missed ones close the stream"
            }
            Key::SnapshotInterval => "log entries between two snapshots",
            Key::LogRetention => "log entries kept behind a snapshot, for managers that lag",
            Key::TaskHistoryLimit => "states kept for a slot, the present one included",
            Key::Autolock => "whether the managers' keys on disk are sealed with a key that you keep",
            Key::NodeGrace => "time from a node's confirmed death until its tasks are placed elsewhere",
            Key::DaemonGrace => {
                "time until a node's tasks are placed elsewhere if they still answer, but its netd does not"
            }
            Key::DrainAckTimeout => "longest wait until all living nodes have stopped using a backend that leaves",
            Key::GossipKeyRotation => "interval between two changes of the gossip keys",
            Key::ExternalCa => {
                "up to 4 signers outside the cluster, which sign the nodes' certificates instead of the managers"
            }
            Key::DefaultAddrPool => {
                "pools for new networks without --subnet, with commas; netd uses the first that has a free subnet"
            }
            Key::DefaultAddrPoolMaskLength => "prefix length of the subnets that netd takes from default-addr-pool",
            Key::DefaultAddrPool6 => "pool for the IPv6 subnets of new networks; each gets a /64",
            Key::DataPathPort => "UDP port of the VXLAN tunnel; a change interrupts the data path for a moment",
        }
    }

    pub fn range(self) -> String {
        match ClusterSettings::default().slot(self) {
            SettingField::Time(_, r) => format!("{} to {}", show_time(*r.start()), show_time(*r.end())),
            SettingField::Count(_, r) => format!("{} to {}", r.start(), r.end()),
            SettingField::Mask(_, r) => format!("{} to {}", r.start(), r.end()),
            SettingField::Port(_, r) => format!("{} to {}", r.start(), r.end()),
            SettingField::Switch(_) => "true or false".to_owned(),
            SettingField::Pool(_) => "an IPv4 subnet, /8 to /29".to_owned(),
            SettingField::Pool6(_) => "an IPv6 subnet, /48".to_owned(),
            SettingField::Signers(_) => "url=https://HOST/PATH[,cacert=FILE][;url=...], empty for none".to_owned(),
        }
    }

    pub fn default_text(self) -> String {
        match self {
            Key::DefaultAddrPool6 => "random ULA /48".to_owned(),
            _ => text::show(&ClusterSettings::default().slot(self)),
        }
    }

    pub(super) fn hint(self) -> String {
        let example = match self {
            Key::ExternalCa => "url=https://ca.example.net/sign".to_owned(),
            Key::DefaultAddrPool6 => "fd12:3456:789a::/48".to_owned(),
            _ => self.default_text(),
        };
        format!("{}={example} ({})", self.name(), self.range())
    }
}

impl FromStr for Key {
    type Err = SettingError;
    fn from_str(s: &str) -> Result<Self, SettingError> {
        Key::ALL.iter().copied().find(|k| k.name() == s).ok_or_else(|| {
            let all: Vec<&str> = Key::ALL.iter().map(|k| k.name()).collect();
            let shown: String = s.chars().take(80).collect();
            SettingError {
                message: format!("{shown:?} is no setting of the cluster"),
                hint: format!(
                    "one of: {}, encryption, encryption-port, privileged-tasks, {}",
                    all.join(", "),
                    super::WORKER_ACCESS
                ),
            }
        })
    }
}

impl Change {
    /// Parses a key and value as a user types them, and checks the range.
    pub fn parse(key: &str, value: &str) -> Result<Change, SettingError> {
        let key: Key = key.parse()?;
        let mut scratch = ClusterSettings::default();
        let Some(value) = text::read(&scratch.slot(key), value) else {
            let shown: String = value.chars().take(80).collect();
            return Err(SettingError {
                message: format!("{}: {shown:?} is not {}", key.name(), key.range()),
                hint: key.hint(),
            });
        };
        let change = Change { key, value };
        scratch.set(&change)?;
        Ok(change)
    }

    /// `node-grace=3s`, also if the user typed `3`.
    pub fn show(&self) -> String {
        let mut scratch = ClusterSettings::default();
        // `Change::parse` creates no value of another kind.
        let _ = scratch.set(self);
        format!("{}={}", self.key.name(), text::show(&scratch.slot(self.key)))
    }
}
