//! Hosts as they are in the field: with the packet filter of another program, or with two cards.
//!
//! The rules are what dockerd 28.5, firewalld 1.3 and ufw 0.36 of Debian wrote, each with its defaults and with the ports
//! that netd's manual asks to open for managers and gossip (2377/tcp, 7946/tcp, 7946/udp). The tunnel's port is closed.

use std::fs;
use std::str::FromStr;

use anyhow::{Context, bail};

use crate::host::Host;

/// Environment variable with the host kind, for labs that set none.
const VARIABLE: &str = "NETD_LAB_HOST";

/// The firewall or hardware that a node's host imitates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostKind {
    Plain,
    /// dockerd's rules, which drop what is forwarded by the chain's policy, and its bridge `docker0`.
    Docker,
    /// firewalld's rules, which reject what is forwarded, and what comes in, by the last rule of each chain.
    Firewalld,
    /// ufw's rules, which drop both by the chains' policies.
    Ufw,
    /// A second card without a default route (`eth1`, see [`Host::beyond`]), on a host that forwards nothing and has IPv6
    /// switched off for new devices, as hardened images do.
    TwoCards,
}

impl HostKind {
    /// Every kind with its name.
    pub const ALL: [(&'static str, HostKind); 5] = [
        ("plain", HostKind::Plain),
        ("docker", HostKind::Docker),
        ("firewalld", HostKind::Firewalld),
        ("ufw", HostKind::Ufw),
        ("two-cards", HostKind::TwoCards),
    ];

    /// Reads `NETD_LAB_HOST`; the default is [`HostKind::Plain`].
    pub(crate) fn of_environment() -> anyhow::Result<HostKind> {
        match std::env::var(VARIABLE) {
            Ok(name) => name.parse().with_context(|| format!("reading {VARIABLE}")),
            Err(_) => Ok(HostKind::Plain),
        }
    }

    /// Sets up a host as this kind. It must already be connected to the switch.
    pub(crate) fn furnish(self, host: &Host) -> anyhow::Result<()> {
        match self {
            HostKind::Plain => Ok(()),
            HostKind::TwoCards => {
                host.add_card()?;
                let off = "cd /proc/sys/net && echo 0 >ipv4/ip_forward && echo 0 >ipv6/conf/all/forwarding && echo 1 >ipv6/conf/default/disable_ipv6";
                host.run(&["sh", "-c", off])?.ok()?;
                Ok(())
            }
            HostKind::Docker | HostKind::Firewalld | HostKind::Ufw => host.load_rules(self),
        }
    }
}

impl FromStr for HostKind {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<HostKind> {
        if let Some((_, kind)) = HostKind::ALL.iter().find(|(n, _)| *n == name) {
            return Ok(*kind);
        }
        let names = HostKind::ALL.map(|(n, _)| n).join(", ");
        bail!("no kind of host is called {name:?}; try: one of {names}")
    }
}

const EMPTY: &str = "*filter\n:INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n:OUTPUT ACCEPT [0:0]\nCOMMIT\n";
const DOCKER: [&str; 2] = [include_str!("host_kind/docker.v4"), include_str!("host_kind/docker.v6")];
const UFW: [&str; 2] = [include_str!("host_kind/ufw.v4"), include_str!("host_kind/ufw.v6")];
/// The rules of firewalld's iptables backend, for kernels without nf_tables.
const FIREWALLD: [&str; 2] = [
    include_str!("host_kind/firewalld.v4"),
    include_str!("host_kind/firewalld.v6"),
];
const FIREWALLD_NFT: &str = include_str!("host_kind/firewalld.nft");

impl Host {
    /// Loads this kind's rules, as its firewall does on start or reload. [`HostKind::Plain`] flushes all rules,
    /// including netd's.
    pub fn load_rules(&self, kind: HostKind) -> anyhow::Result<()> {
        // A kernel may have nf_tables without any family, so probe by creating a table.
        let has_nftables = self.sh("nft add table ip lab")?.success() && self.sh("nft delete table ip lab")?.success();
        let texts = match kind {
            HostKind::Plain | HostKind::TwoCards if has_nftables => {
                return self.sh("nft flush ruleset")?.ok().map(drop);
            }
            HostKind::Plain | HostKind::TwoCards => [EMPTY; 2],
            HostKind::Docker => {
                if !self.sh("ip link show docker0")?.success() {
                    self.sh("ip link add docker0 type bridge")?.ok()?;
                    self.sh("ip addr add 172.17.0.1/16 brd 172.17.255.255 dev docker0")?
                        .ok()?;
                    self.sh("ip link set docker0 up")?.ok()?;
                }
                DOCKER
            }
            HostKind::Firewalld if has_nftables => return self.feed("nft -f -", FIREWALLD_NFT),
            HostKind::Firewalld => FIREWALLD,
            HostKind::Ufw => UFW,
        };
        let filter = if has_nftables { "nft" } else { "legacy" };
        for (tool, text) in ["iptables", "ip6tables"].iter().zip(texts) {
            self.feed(&format!("{tool}-{filter}-restore"), text)?;
        }
        Ok(())
    }

    /// Runs a command line with an input.
    fn feed(&self, line: &str, input: &str) -> anyhow::Result<()> {
        let file = self.folder().join("rules");
        fs::write(&file, input).with_context(|| format!("writing {}", file.display()))?;
        self.run(&["sh", "-c", &format!("{line} <'{}'", file.display())])?
            .ok()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_has_a_name() {
        for (name, kind) in HostKind::ALL {
            assert_eq!(name.parse::<HostKind>().unwrap(), kind);
        }
        let e = "podman".parse::<HostKind>().unwrap_err().to_string();
        assert!(e.contains("podman") && e.contains("docker, firewalld"), "{e}");
    }
}
