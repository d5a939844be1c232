//! The observed state of a host.

use model::{ApiError, NodeId, Proto};
use serde::Deserialize;

use crate::{package::Format, release::Release, shell::Shell};

#[derive(Debug)]
pub(crate) struct Host {
    /// The name that it has, or will have, as a node.
    pub(crate) name: String,
    pub(crate) system: String,
    pub(crate) kernel: String,
    pub(crate) arch: String,
    pub(crate) has_systemd: bool,
    /// The formats that it can install.
    pub(crate) formats: Vec<Format>,
    /// The place for a new installation from files.
    pub(crate) free_prefix: String,
    pub(crate) held_ports: Vec<(u16, Proto)>,
    /// `ufw` or `firewalld`.
    pub(crate) firewall: Option<String>,
    pub(crate) docker: Docker,
    pub(crate) is_in_swarm: bool,
    pub(crate) netd: Option<Installation>,
    /// Whether its disk has the certificate of a node.
    pub(crate) has_identity: bool,
    /// `None` if netd does not answer.
    pub(crate) status: Option<Status>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Docker {
    Absent,
    Plain,
    SetUp,
}

#[derive(Debug)]
pub(crate) struct Installation {
    /// The folder of the programs.
    pub(crate) bin: String,
    /// `None` if the installation was interrupted.
    pub(crate) release: Option<Release>,
    /// `None` if it was made by hand or with Cargo.
    pub(crate) format: Option<Format>,
    /// Whether the unit of netd or netd-run is stopped or disabled.
    pub(crate) has_idle_units: bool,
}

/// The part of `netctl status` that every release has.
#[derive(Debug, Deserialize)]
pub(crate) struct Status {
    pub(crate) me: Option<NodeId>,
    pub(crate) cluster: String,
}

impl Host {
    pub(crate) async fn observe(shell: &mut Shell) -> Result<Host, ApiError> {
        Ok(Host::parse(&shell.run(include_str!("scripts/observe.sh"), &[]).await?))
    }

    /// Reads the output of `observe.sh`. Of a key with one value, the last line counts.
    pub(crate) fn parse(text: &str) -> Host {
        let all = |key: &'static str| text.lines().filter_map(move |l| l.strip_prefix(key)?.strip_prefix('='));
        let one = |key| all(key).next_back().filter(|value| !value.is_empty());
        let word = |key| one(key).unwrap_or_default().to_owned();
        let format = |value: &str| Format::ALL.into_iter().find(|format| format.extension() == value);
        let ports = |key, proto| all(key).filter_map(move |hex| Some((u16::from_str_radix(hex, 16).ok()?, proto)));
        Host {
            name: word("name"),
            system: word("system"),
            kernel: word("kernel"),
            arch: word("arch"),
            has_systemd: one("systemd").is_some(),
            formats: all("format").filter_map(format).collect(),
            free_prefix: word("free_prefix"),
            held_ports: ports("tcp", Proto::Tcp).chain(ports("udp", Proto::Udp)).collect(),
            firewall: one("firewall").map(str::to_owned),
            docker: match one("docker") {
                None => Docker::Absent,
                Some("set-up") => Docker::SetUp,
                Some(_) => Docker::Plain,
            },
            is_in_swarm: one("swarm").is_some(),
            netd: one("bin").map(|bin| Installation {
                bin: bin.to_owned(),
                release: one("release").and_then(Release::parse),
                format: one("installed_from").and_then(format),
                has_idle_units: one("idle_units").is_some(),
            }),
            has_identity: one("identity").is_some(),
            status: one("status").and_then(|json| serde_json::from_str(json).ok()),
        }
    }
}
