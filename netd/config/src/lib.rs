//! Node configuration, read from a TOML file and the environment (`NETD_<SECTION>__<KEY>`), with defaults for the rest.
//! Unknown keys are errors.
//!
//! [`Config::load`] is the entry point, and [`registry_url`] parses the URLs by which a node finds its managers.
//! The package also has helpers for all parts of the daemon: [`write_atomic`], [`disk_space`] and [`disk_writes`].
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod access;
mod address_name;
mod atomic_file;
pub mod disk_space;
pub mod disk_writes;
mod dns;
mod help;
mod metrics;
mod pasted;
pub mod registry_url;
mod secrets;
#[cfg(test)]
mod tests;

use std::{
    io::Read,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use model::units;
use serde::{Deserialize, Deserializer, de::Error as _};

pub use access::{AuditSection, SocketSection};
pub use address_name::AddressName;
pub use atomic_file::write_atomic;
pub use dns::{DnsSection, KernelDns};
pub use metrics::MetricsSection;
pub use secrets::hide_secrets;

/// The accepted values of `datapath.flows`.
const FLOWS_RANGE: std::ops::RangeInclusive<u32> = 8192..=16_777_216;
const MAX_LOOKUP_CELLS: u32 = 134_217_728;
/// The path of the configuration may lead to a device by mistake.
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration {path}")]
    Read { path: PathBuf, source: std::io::Error },
    /// The parser's own error is not kept, because it prints the line, which may hold a secret.
    #[error("configuration {path} is not TOML: line {line}, column {column}: {why}")]
    Syntax {
        path: PathBuf,
        line: usize,
        column: usize,
        why: String,
    },
    /// A key is unknown or a value has the wrong shape.
    #[error("configuration: {}", hide_secrets(.0))]
    Shape(String),
    /// A value contradicts another or is out of range.
    #[error("configuration: {key} {}; use {hint}", hide_secrets(.why))]
    Value {
        /// Dotted key.
        key: &'static str,
        why: String,
        /// An example of a valid value.
        hint: &'static str,
    },
}

/// The configuration of one node. Each field is a section of the file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    pub node: NodeSection,
    pub cluster: ClusterSection,
    pub datapath: DatapathSection,
    pub dns: DnsSection,
    pub log: LogSection,
    pub socket: SocketSection,
    pub audit: AuditSection,
    pub metrics: MetricsSection,
}

/// `[node]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeSection {
    /// Display name. Default: the host name.
    pub name: Option<String>,
    /// Directory for state that survives a reboot. Default `/var/lib/netd`.
    pub state_dir: PathBuf,
    /// Directory for the socket and namespaces. Default `/run/netd`.
    pub run_dir: PathBuf,
    /// Directory on a bpffs for maps and links. Default `/sys/fs/bpf/netd`. If there is no bpffs, the eBPF data path
    /// mounts one on the parent directory, which must hold no other netd files.
    pub bpffs_dir: PathBuf,
}

/// `[cluster]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSection {
    /// Address and TCP port of the managers' RPC. Default `0.0.0.0:2377`.
    pub listen: SocketAddr,
    /// Address or interface at which other nodes reach this one. Default: the only non-loopback address, or the one
    /// that routes to the joined manager. Chosen again when the host's addresses change.
    pub advertise: Option<AddressName>,
    /// UDP and TCP port of gossip. Default 7946.
    pub gossip_port: u16,
    /// Whether a cluster created on this node encrypts the traffic between nodes, unless the request says otherwise.
    /// Default true.
    pub encrypt: bool,
    /// Makes every join one with `--behind-nat`. Default false.
    pub behind_nat: bool,
    /// Managers to join at first boot, using `token_file`: addresses, or URLs as for `netctl discover`. netd keeps
    /// retrying all of them. Ignored once the node is in a cluster. Default: none.
    pub join: Vec<String>,
    /// File with the token. Default: none.
    pub token_file: Option<PathBuf>,
    /// Registry that this node is announced in while it is a manager: `etcd://`, `consul://` or `zk://`. Default: none.
    pub announce: Option<String>,
    /// Directory of the Raft log. A dedicated disk speeds up writes. Default: `raft` in the state directory.
    pub log_dir: Option<PathBuf>,
    /// Delay between a node's confirmed death and moving its slots. Default `10s`. This and the next two only seed a
    /// cluster created on this node; change them later with `netctl cluster update`.
    #[serde(deserialize_with = "duration")]
    pub node_grace: Duration,
    /// Like `node_grace`, when only the daemon is down. Default `10m`.
    #[serde(deserialize_with = "duration")]
    pub daemon_grace: Duration,
    /// Longest wait for all living nodes to acknowledge a drain. Default `5s`.
    #[serde(deserialize_with = "duration")]
    pub drain_ack_timeout: Duration,
}

/// `[datapath]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DatapathSection {
    /// `auto` (IPVS if the kernel has it, else eBPF), `ebpf` or `ipvs`. Takes effect at the next start. Drain the node
    /// first: while it has endpoints, an explicit change briefly cuts their service connections, and `auto` does not
    /// switch.
    pub mode: Mode,
    /// Address or interface that receives VXLAN traffic. All nodes must use the same family.
    /// Default: the advertised address.
    pub address: Option<AddressName>,
    /// UDP port of VXLAN in a cluster made on this node. Default 4789 (RFC 7348). Later `netctl cluster update
    /// data-path-port=N` changes it, on all nodes.
    pub port: u16,
    /// Flows that the node remembers, 8,192 to 16,777,216, rounded up to a power of two. Default: by memory.
    pub flows: Option<u32>,
    /// eBPF: least size of the table that spreads flows over tasks, up to 134,217,728. Default: it grows on demand.
    pub lookup_cells: Option<u32>,
}

/// `[datapath] mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// IPVS if the kernel has it, else eBPF. A node that last used eBPF switches only once drained.
    #[default]
    Auto,
    Ebpf,
    /// IPVS and MARK rules.
    Ipvs,
}

/// `[log]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogSection {
    /// `error`, `warn`, `info`, `debug`, `trace`, or a list such as `info,netd_agent::gossip=debug`. Default `info`.
    pub level: String,
    /// Default `text`.
    pub format: LogFormat,
}

/// `[log] format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

impl Default for NodeSection {
    fn default() -> Self {
        NodeSection {
            name: None,
            state_dir: "/var/lib/netd".into(),
            run_dir: "/run/netd".into(),
            bpffs_dir: "/sys/fs/bpf/netd".into(),
        }
    }
}

impl Default for ClusterSection {
    fn default() -> Self {
        ClusterSection {
            listen: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 2377)),
            advertise: None,
            join: Vec::new(),
            token_file: None,
            announce: None,
            gossip_port: 7946,
            encrypt: true,
            behind_nat: false,
            log_dir: None,
            node_grace: Duration::from_secs(10),
            daemon_grace: Duration::from_secs(600),
            drain_ack_timeout: Duration::from_secs(5),
        }
    }
}

impl Default for DatapathSection {
    fn default() -> Self {
        DatapathSection {
            mode: Mode::Auto,
            address: None,
            port: 4789,
            flows: None,
            lookup_cells: None,
        }
    }
}

impl Default for LogSection {
    fn default() -> Self {
        LogSection {
            level: "info".into(),
            format: LogFormat::Text,
        }
    }
}

impl Config {
    /// The Unix socket.
    pub fn socket(&self) -> PathBuf {
        self.node.run_dir.join("netd.sock")
    }

    /// Directory of the managers' log.
    pub fn log_dir(&self) -> PathBuf {
        let default = || self.node.state_dir.join("raft");
        self.cluster.log_dir.clone().unwrap_or_else(default)
    }

    /// Directory of the audit log.
    pub fn audit_dir(&self) -> PathBuf {
        let default = || self.node.state_dir.join("audit");
        self.audit.dir.clone().unwrap_or_else(default)
    }

    /// Directory of the namespaces that netd makes.
    pub fn netns_dir(&self) -> PathBuf {
        self.node.run_dir.join("netns")
    }

    /// Directory of the DNS program's BPF pins. It is outside `bpffs_dir`, which a switch to IPVS removes.
    pub fn names_pin_dir(&self) -> PathBuf {
        self.beside_bpffs_dir("-names")
    }

    /// Directory of the pins of the IPVS data path's flow program.
    pub fn ipvs_pin_dir(&self) -> PathBuf {
        self.beside_bpffs_dir("-ipvs")
    }

    /// Directory of the pin of the program that translates between IPv6 and IPv4.
    pub fn nat64_pin_dir(&self) -> PathBuf {
        self.beside_bpffs_dir("-nat64")
    }

    /// Directory of the policy program's pins.
    pub fn policy_pin_dir(&self) -> PathBuf {
        self.beside_bpffs_dir("-policy")
    }

    /// The path of WireGuard's network namespace. It is outside `netns_dir`, where an endpoint's name could collide.
    pub fn tunnel_namespace(&self) -> PathBuf {
        self.node.run_dir.join("tunnel")
    }

    fn beside_bpffs_dir(&self, suffix: &str) -> PathBuf {
        let mut name = self.node.bpffs_dir.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        self.node.bpffs_dir.with_file_name(name)
    }

    /// Returns the reason if this configuration rules out answering DNS queries in the kernel.
    pub fn kernel_names_disabled(&self) -> Option<String> {
        match self.dns.kernel {
            KernelDns::Off => Some("dns.kernel is off".to_owned()),
            KernelDns::Auto => self
                .find_path_hidden_by_bpffs()
                .map(|why| format!("node.bpffs_dir {why}")),
        }
    }

    /// Reads the file, if one is given, and the environment.
    pub fn load(file: Option<&Path>, env: impl Iterator<Item = (String, String)>) -> Result<Config, ConfigError> {
        let mut table = match file {
            Some(path) => read_toml(path)?,
            None => toml::Table::new(),
        };
        apply_environment(&mut table, env)?;

        let config =
            Config::deserialize(toml::Value::Table(table)).map_err(|e| ConfigError::Shape(help::explain(&e)))?;
        config.check()?;
        Ok(config)
    }

    /// Errors that do not prevent a start, because an upgrade must not stop a working node. `netd --check` rejects
    /// them, and `netctl status` shows them.
    pub fn faults(&self) -> Vec<ConfigError> {
        let mut faults = Vec::new();
        if let Some(name) = &self.node.name
            && !is_host_name(name)
        {
            faults.push(ConfigError::Value {
                key: "node.name",
                why: format!(
                    "is {name:?}, which is not a valid host name: letters, digits, dots, hyphens and underscores"
                ),
                hint: "name = \"web-1\"",
            });
        }
        if !is_log_level(&self.log.level) {
            faults.push(ConfigError::Value {
                key: "log.level",
                why: format!("is {:?}, which is not a log level; info is used", self.log.level),
                hint: "error, warn, info, debug, trace, or info,netd::gossip=debug",
            });
        }
        faults.extend(self.socket.faults());
        faults
    }

    /// Checks the join token file. Not fatal for a running netd, since the file may appear later.
    pub fn token_file_error<T, E: std::fmt::Display>(
        &self,
        read: impl FnOnce(&Path) -> Result<T, E>,
    ) -> Option<ConfigError> {
        let joined = self.node.state_dir.join("identity/credentials.json").exists();
        if joined || self.cluster.join.is_empty() {
            return None;
        }

        let file = self.cluster.token_file.as_ref()?;
        read(file).err().map(|why| ConfigError::Value {
            key: "cluster.token_file",
            why: format!("cannot be used: {why}"),
            hint: "on a manager: netctl cluster token worker -q; put what it prints into that file",
        })
    }

    /// Fails at the first value with which netd cannot start.
    fn check(&self) -> Result<(), ConfigError> {
        self.check_datapath()?;
        self.check_discovery()?;
        self.check_listeners()?;
        self.check_paths()
    }

    fn check_datapath(&self) -> Result<(), ConfigError> {
        if self.datapath.port == 0 {
            return reject("datapath.port", "is 0", "port = 4789");
        }
        if self.cluster.gossip_port == 0 {
            return reject("cluster.gossip_port", "is 0", "gossip_port = 7946");
        }
        if let Some(count) = self.datapath.flows.filter(|count| !FLOWS_RANGE.contains(count)) {
            return reject(
                "datapath.flows",
                &format!("is {count}, not {} to {}", FLOWS_RANGE.start(), FLOWS_RANGE.end()),
                "flows = 262144",
            );
        }
        if let Some(count) = self.datapath.lookup_cells.filter(|count| *count > MAX_LOOKUP_CELLS) {
            let why = format!("is {count}, more than {MAX_LOOKUP_CELLS}");
            return reject("datapath.lookup_cells", &why, "lookup_cells = 4194304");
        }
        Ok(())
    }

    fn check_discovery(&self) -> Result<(), ConfigError> {
        if !self.cluster.join.is_empty() && self.cluster.token_file.is_none() {
            return reject(
                "cluster.token_file",
                "is missing beside cluster.join",
                "token_file = \"/etc/netd/token\"",
            );
        }

        let join_urls = self.cluster.join.iter().map(|url| ("cluster.join", url));
        let announce_url = self.cluster.announce.iter().map(|url| ("cluster.announce", url));
        for (key, text) in join_urls.chain(announce_url) {
            if let Err(e) = text.parse::<registry_url::Url>() {
                return reject(key, &e.to_string(), e.hint);
            }
        }
        Ok(())
    }

    fn check_listeners(&self) -> Result<(), ConfigError> {
        if !self.dns.address.is_loopback() || self.dns.address == Ipv4Addr::LOCALHOST {
            return reject(
                "dns.address",
                "is not a loopback address other than 127.0.0.1",
                "127.0.0.11",
            );
        }
        if let Some(address) = self.metrics.listen.filter(|address| address.port() == 0) {
            let why = format!("is {address}, which has no port");
            return reject("metrics.listen", &why, "127.0.0.1:9377");
        }
        if self
            .dns
            .host_listen
            .is_some_and(|address| !address.ip().is_loopback() || address.port() == 0)
        {
            return reject(
                "dns.host_listen",
                "is not a loopback address with a port",
                "127.0.0.153:53",
            );
        }
        Ok(())
    }

    fn check_paths(&self) -> Result<(), ConfigError> {
        let log_dir = self.log_dir();
        for (key, dir) in [
            ("cluster.log_dir", &log_dir),
            ("node.state_dir", &self.node.state_dir),
            ("node.run_dir", &self.node.run_dir),
            ("node.bpffs_dir", &self.node.bpffs_dir),
            ("dns.resolv_conf", &self.dns.resolv_conf),
            ("audit.dir", &self.audit_dir()),
        ] {
            if !dir.is_absolute() {
                return reject(key, "is not an absolute path", "/var/lib/netd");
            }
        }

        match self.find_path_hidden_by_bpffs() {
            Some(why) if self.datapath.mode != Mode::Ipvs => reject("node.bpffs_dir", &why, "/sys/fs/bpf/netd"),
            _ => Ok(()),
        }
    }

    /// Finds a netd path that the eBPF data path's bpffs mount would hide; `auto` may choose eBPF at any start. Without
    /// this check, the symptom is a puzzling EPERM later.
    fn find_path_hidden_by_bpffs(&self) -> Option<String> {
        let dir = &self.node.bpffs_dir;
        let mount = dir.parent().unwrap_or(dir);
        let log_dir = self.log_dir();
        let own_paths = [
            ("node.state_dir", Some(&self.node.state_dir)),
            ("node.run_dir", Some(&self.node.run_dir)),
            ("cluster.log_dir", Some(&log_dir)),
            ("cluster.token_file", self.cluster.token_file.as_ref()),
            ("dns.resolv_conf", Some(&self.dns.resolv_conf)),
            ("audit.dir", self.audit.dir.as_ref()),
        ];

        let hides =
            |path: &Path| path.starts_with(mount) || resolve_symlinks(path).starts_with(resolve_symlinks(mount));
        let (key, path) = own_paths
            .into_iter()
            .find_map(|(key, path)| Some((key, path.filter(|path| hides(path))?)))?;

        Some(format!(
            "= {} hides {key} = {}; its parent directory, {}, is mounted as a bpffs, which takes no files",
            dir.display(),
            path.display(),
            mount.display()
        ))
    }
}

fn reject(key: &'static str, why: &str, hint: &'static str) -> Result<(), ConfigError> {
    Err(ConfigError::Value {
        key,
        why: why.to_owned(),
        hint,
    })
}

fn read_bounded(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path)?;
    if file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        return Err(std::io::Error::other("it is larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Parses a file. If it is not valid TOML, tries again with typographic quotes and spaces replaced.
fn read_toml(path: &Path) -> Result<toml::Table, ConfigError> {
    let read_error = |source| ConfigError::Read {
        path: path.into(),
        source,
    };
    let bytes = read_bounded(path).map_err(read_error)?;
    let text = model::text::decode(&bytes).map_err(|e| read_error(std::io::Error::other(e)))?;

    if let Ok(table) = text.parse() {
        return Ok(table);
    }
    let text = pasted::normalize(&text);
    text.parse().map_err(|error| syntax_error(path, &text, &error))
}

/// Locates `error` in `text`. Lines and columns count from 1, and columns count characters.
fn syntax_error(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
    let offset = error.span().map_or(0, |span| span.start);
    let before = &text[..text.floor_char_boundary(offset)];
    ConfigError::Syntax {
        path: path.into(),
        line: before.matches('\n').count() + 1,
        column: before.chars().rev().take_while(|c| *c != '\n').count() + 1,
        why: hide_secrets(error.message()),
    }
}

/// Resolves symbolic links in the part of the path that exists.
fn resolve_symlinks(path: &Path) -> PathBuf {
    let known = path.ancestors().find_map(|ancestor| {
        let rest = path.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(rest))
    });
    known.unwrap_or_else(|| path.to_owned())
}

/// `NETD_DATAPATH__PORT=4790` becomes `datapath.port`. A value that reads as TOML is taken as such, else as a string.
fn apply_environment(table: &mut toml::Table, env: impl Iterator<Item = (String, String)>) -> Result<(), ConfigError> {
    for (name, text) in env {
        let Some((section, key)) = name.strip_prefix("NETD_").and_then(|n| n.split_once("__")) else {
            continue;
        };
        let value = format!("v = {text}")
            .parse::<toml::Table>()
            .ok()
            .and_then(|mut table| table.remove("v"))
            .unwrap_or(toml::Value::String(text));

        let section = table
            .entry(section.to_ascii_lowercase())
            .or_insert_with(|| toml::Value::Table(toml::Table::new()));
        match section {
            toml::Value::Table(table) => table.insert(key.to_ascii_lowercase(), value),
            _ => {
                return Err(ConfigError::Shape(format!(
                    "{name} sets a key of something that is not a section"
                )));
            }
        };
    }
    Ok(())
}

/// Accepts a duration string or a number of seconds.
fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let ms = units::parse_time(&text);
    ms.map(Duration::from_millis)
        .ok_or_else(|| D::Error::custom(format!("{text:?} is not a time; use {}", units::TIME_EXAMPLES)))
}

/// Whether managers accept this node name, and users can type it.
fn is_host_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    (1..=253).contains(&name.len()) && name.chars().all(is_allowed)
}

/// Whether a log filter names a level or modules. Any other word would silence all logging.
pub fn is_log_level(filter: &str) -> bool {
    let is_level = |word: &str| word.parse::<tracing_subscriber::filter::LevelFilter>().is_ok();
    let is_directive = |part: &str| match part.trim().rsplit_once('=') {
        Some((_, level)) => is_level(level),
        None => is_level(part.trim()) || part.contains("::") || part.trim().split('_').next() == Some("netd"),
    };
    tracing_subscriber::EnvFilter::try_new(filter).is_ok() && filter.split(',').all(is_directive)
}
