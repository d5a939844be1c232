//! Other people's programs that the lane `docker` runs against netd, and where `cargo xtask` unpacks them.

use std::path::PathBuf;

use anyhow::ensure;

use crate::Engine;

#[derive(Debug, Clone, Copy)]
pub enum Tool {
    /// The plug-in behind `docker build`.
    Buildx,
    Caddy,
    Compose,
    DockerPy,
    Grpcurl,
    Haproxy,
    /// `knotd`, an authoritative DNS server that accepts dynamic updates (RFC 2136).
    Knot,
    /// The ACME client that netd runs for DNS challenges.
    Lego,
    /// Node.js.
    Node,
    Nomad,
    /// Let's Encrypt's CA for tests, in a release that has renewal information (RFC 9773).
    Pebble,
    /// The newest release that Debian has, with netavark.
    Podman,
    Prometheus,
    Promtool,
    /// The unpacked package of OpenSSH's server. Installing it would start one on this machine.
    Sshd,
    /// Unpacked too, since installing it would replace this machine's `/etc/resolv.conf`.
    SystemdResolved,
    Traefik,
}

impl Tool {
    pub const ALL: [Tool; 17] = [
        Tool::Buildx,
        Tool::Caddy,
        Tool::Pebble,
        Tool::Compose,
        Tool::DockerPy,
        Tool::Grpcurl,
        Tool::Haproxy,
        Tool::Knot,
        Tool::Lego,
        Tool::Node,
        Tool::Nomad,
        Tool::Podman,
        Tool::Prometheus,
        Tool::Promtool,
        Tool::Sshd,
        Tool::SystemdResolved,
        Tool::Traefik,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Tool::Buildx => "buildx",
            Tool::Caddy => "caddy",
            // An older cache holds release 2.4 under the name `pebble`.
            Tool::Pebble => "pebble-ari",
            Tool::Compose => "compose",
            Tool::DockerPy => "docker_py",
            Tool::Grpcurl => "grpcurl",
            Tool::Haproxy => "haproxy",
            Tool::Knot => "knotd",
            Tool::Lego => "lego",
            Tool::Node => "node",
            Tool::Nomad => "nomad",
            Tool::Podman => "podman",
            Tool::Prometheus => "prometheus",
            Tool::Promtool => "promtool",
            Tool::Sshd => "sshd",
            Tool::SystemdResolved => "systemd-resolved",
            Tool::Traefik => "traefik",
        }
    }

    /// The start of the name of each test that needs it.
    pub fn tests(self) -> String {
        match self {
            Tool::Pebble => Tool::Caddy.tests(),
            Tool::Knot => Tool::Lego.tests(),
            _ => format!("the_real_{}", self.name()),
        }
    }

    /// The program, or the folder of a Python library or of Podman's programs. It exists only when it is complete.
    pub fn path(self) -> PathBuf {
        Engine::V20.folder().with_file_name("tools").join(self.name())
    }

    /// Like [`Tool::path`], but fails if the tool is missing.
    pub fn find(self) -> anyhow::Result<String> {
        let path = self.path().display().to_string();
        ensure!(
            self.path().exists(),
            "{path} is missing; try: cargo xtask test --lane docker"
        );
        Ok(path)
    }
}
