//! Finds out the state of a host, by running `scripts/observe.sh` there and parsing its `KEY=VALUE` lines.

use model::{ApiError, NodeId, Proto};
use serde::Deserialize;

use crate::provision::{package::Format, release::Release, shell::Shell};

/// What the planner must know about a host.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    /// The name that it has, or will have, as a node.
    pub(crate) name: String,
    /// The random id that its kernel has chosen at boot.
    boot_id: String,
    pub(crate) system: String,
    pub(crate) kernel: String,
    pub(crate) arch: String,
    pub(crate) has_systemd: bool,
    /// The package formats that it can install.
    pub(crate) formats: Vec<Format>,
    /// The program that installs packages with their dependencies, such as `dnf`.
    pub(crate) package_manager: Option<String>,
    /// Whether it has tar and gzip.
    pub(crate) has_archiver: bool,
    pub(crate) has_wireguard: bool,
    /// Whether netd's configuration has `encrypt = false`.
    pub(crate) declines_encryption: bool,
    /// The names of its VPN devices.
    vpn_devices: Vec<String>,
    /// The values of `[datapath] address` and `[cluster] advertise` in netd's configuration.
    configured_data_path: Option<String>,
    configured_advertise: Option<String>,
    /// The prefix for a new installation from a tarball.
    pub(crate) free_prefix: String,
    /// The ports that are in use.
    pub(crate) held_ports: Vec<(u16, Proto)>,
    /// The active firewall: `ufw` or `firewalld`.
    pub(crate) firewall: Option<String>,
    pub(crate) docker: Docker,
    pub(crate) is_in_swarm: bool,
    /// Whether Docker's daemon.json sets `live-restore` to `false`.
    pub(crate) refuses_live_restore: bool,
    pub(crate) docker_socket: DockerSocket,
    pub(crate) netd: Option<Installation>,
    /// Whether its disk has the certificate of a node.
    pub(crate) has_identity: bool,
    /// `None` if netd does not answer.
    pub(crate) status: Option<Status>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Docker {
    Absent,
    /// Docker runs, but lacks netd's runtime.
    Plain,
    /// `netd-run setup-docker` has been run.
    SetUp,
}

/// The state of the units netd-docker-api and netd-docker-driver, which together make netd's Docker socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DockerSocket {
    /// The host lacks systemd, the units or their programs.
    NoUnits,
    Masked,
    /// A unit is stopped or disabled.
    Off,
    On,
}

/// A netd that is already on the host.
#[derive(Debug, Clone)]
pub(crate) struct Installation {
    /// The directory of the programs.
    pub(crate) bin: String,
    /// `None` if the installation was interrupted.
    pub(crate) release: Option<Release>,
    /// `None` if it was made by hand or with Cargo.
    pub(crate) format: Option<Format>,
    /// Whether the unit of netd or netd-run is stopped or disabled.
    pub(crate) has_idle_units: bool,
}

/// The part of `netctl status` that provisioning reads. The host's netd may be of any release.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Status {
    /// The host's node id, or `None` if it is in no cluster.
    pub(crate) me: Option<NodeId>,
    pub(crate) cluster: String,
}

impl Host {
    pub(crate) async fn observe(shell: &mut Shell) -> Result<Host, ApiError> {
        Ok(Host::parse(&shell.run(include_str!("scripts/observe.sh"), &[]).await?))
    }

    /// Whether its netd answers, and is in a cluster.
    pub(crate) fn is_member(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.me.is_some())
    }

    /// Whether it has netd, and a Docker without netd's runtime.
    pub(crate) fn lacks_docker_setup(&self) -> bool {
        self.netd.is_some() && self.docker == Docker::Plain
    }

    /// Whether its tunnel is to use a VPN's device, given the values of `--data-path-addr` and `--advertise-addr`.
    pub(crate) fn names_vpn(&self, data_path: Option<&str>, advertise: Option<&str>) -> bool {
        let data_path = data_path.or(self.configured_data_path.as_deref());
        let named = data_path.or(advertise).or(self.configured_advertise.as_deref());
        let device = named.and_then(|text| text.split(':').next());
        self.vpn_devices.iter().any(|vpn| Some(vpn.as_str()) == device)
    }

    /// Whether two logins have led to one host. Clones share a name, and containers a boot id, so both must match.
    pub(crate) fn is_same_as(&self, other: &Host) -> bool {
        self.name == other.name && self.boot_id == other.boot_id
    }

    /// Parses the output of `observe.sh`.
    pub(crate) fn parse(text: &str) -> Host {
        let report = Report(text);
        let formats = Vec::from_iter(report.values("format").filter_map(Format::from_extension));
        Host {
            name: report.text("name"),
            boot_id: report.text("boot_id"),
            system: report.text("system"),
            kernel: report.text("kernel"),
            arch: report.text("arch"),
            has_systemd: report.value("systemd").is_some(),
            has_archiver: formats.contains(&Format::Tarball),
            formats,
            package_manager: report.value("package_manager").map(str::to_owned),
            has_wireguard: report.value("wireguard").is_some(),
            declines_encryption: report.value("encrypt") == Some("false"),
            vpn_devices: report.values("vpn").map(str::to_owned).collect(),
            configured_data_path: report.value("data_path").map(str::to_owned),
            configured_advertise: report.value("advertise").map(str::to_owned),
            free_prefix: report.text("free_prefix"),
            held_ports: report
                .ports("tcp", Proto::Tcp)
                .chain(report.ports("udp", Proto::Udp))
                .collect(),
            firewall: report.value("firewall").map(str::to_owned),
            docker: match report.value("docker") {
                None => Docker::Absent,
                Some("set-up") => Docker::SetUp,
                Some(_) => Docker::Plain,
            },
            is_in_swarm: report.value("swarm").is_some(),
            refuses_live_restore: report.value("live_restore") == Some("false"),
            docker_socket: match report.value("docker_socket") {
                None => DockerSocket::NoUnits,
                Some("masked") => DockerSocket::Masked,
                Some("on") => DockerSocket::On,
                Some(_) => DockerSocket::Off,
            },
            netd: report.value("bin").map(|bin| Installation {
                bin: bin.to_owned(),
                release: report.value("release").and_then(Release::parse),
                format: report.value("installed_from").and_then(Format::from_extension),
                has_idle_units: report.value("idle_units").is_some(),
            }),
            has_identity: report.value("identity").is_some(),
            status: report.value("status").and_then(|json| serde_json::from_str(json).ok()),
        }
    }
}

/// Lines of `KEY=VALUE`, in which a key may repeat.
struct Report<'a>(&'a str);

impl Report<'_> {
    fn values(&self, key: &'static str) -> impl DoubleEndedIterator<Item = &str> {
        self.0
            .lines()
            .filter_map(move |line| line.strip_prefix(key)?.strip_prefix('='))
    }

    /// Returns the last value of `key`, unless it is empty.
    fn value(&self, key: &'static str) -> Option<&str> {
        self.values(key).next_back().filter(|value| !value.is_empty())
    }

    fn text(&self, key: &'static str) -> String {
        self.value(key).unwrap_or_default().to_owned()
    }

    /// Reads the values of `key` as hexadecimal port numbers.
    fn ports(&self, key: &'static str, proto: Proto) -> impl Iterator<Item = (u16, Proto)> {
        self.values(key)
            .filter_map(move |hex| Some((u16::from_str_radix(hex, 16).ok()?, proto)))
    }
}
