//! The command line of `netctl node add`, and the flags that it passes on to `netctl cluster join` on each host.

use std::net::{IpAddr, SocketAddr};

use model::{ApiError, Code};

use crate::provision::{
    destination::{Destination, HostArgument},
    package::Package,
};

#[derive(Debug, Default, clap::Args)]
pub struct Options {
    /// Hosts to log in to with ssh. A user other than root needs sudo.
    #[arg(required = true, value_name = "[USER@]HOST[:PORT]")]
    pub(crate) hosts: Vec<HostArgument>,
    /// Make the hosts managers.
    #[arg(long)]
    pub(crate) manager: bool,
    /// Install this .deb, .rpm or tarball on the hosts that it fits; may be repeated; default: this host's own files.
    #[arg(long = "package", value_name = "FILE")]
    pub(crate) packages: Vec<Package>,
    /// Leave Docker alone, and accept hosts without it.
    #[arg(long)]
    pub(crate) no_docker: bool,
    /// Option for ssh -o, such as IdentityFile=key or StrictHostKeyChecking=accept-new; may be repeated.
    #[arg(long = "ssh-option", value_name = "KEY=VALUE")]
    pub(crate) ssh_options: Vec<String>,
    /// Address or interface at which other nodes reach a new one; default: the one that routes to the manager.
    #[arg(long, value_name = "ADDR|DEVICE[:PORT]")]
    pub(crate) advertise_addr: Option<String>,
    /// Address at which a new node receives VXLAN traffic; default: the advertised address.
    #[arg(long, value_name = "ADDR|DEVICE")]
    pub(crate) data_path_addr: Option<String>,
    /// Listen address for manager RPC; default: all addresses, with this manager's port.
    #[arg(long, value_name = "ADDR|DEVICE[:PORT]")]
    pub(crate) listen_addr: Option<String>,
    /// TCP and UDP port of gossip; default: this manager's.
    #[arg(long, value_name = "PORT")]
    pub(crate) gossip_port: Option<u16>,
    /// Join as workers without open ports. The cluster must be encrypted.
    #[arg(long, conflicts_with = "manager")]
    pub(crate) behind_nat: bool,
}

impl Options {
    pub(crate) fn destinations(&self) -> Vec<&Destination> {
        self.hosts.iter().flat_map(|argument| &argument.0).collect()
    }

    /// Lists the flags that take a value and are passed on, each with the user's value if there is one.
    pub(crate) fn join_values(&self) -> [(&'static str, Option<String>); 4] {
        [
            ("--advertise-addr", self.advertise_addr.clone()),
            ("--data-path-addr", self.data_path_addr.clone()),
            ("--listen-addr", self.listen_addr.clone()),
            ("--gossip-port", self.gossip_port.map(|port| port.to_string())),
        ]
    }

    /// Returns the user's arguments for `netctl cluster join`.
    pub(crate) fn join_flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        for (flag, value) in self.join_values() {
            if let Some(value) = value {
                flags.push(format!("{flag}={value}"));
            }
        }
        if self.behind_nat {
            flags.push("--behind-nat".into());
        }
        flags
    }

    /// Refuses one address for several hosts, and packages that cannot be read.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        if !self.hosts.is_empty() && self.destinations().is_empty() {
            return Err(ApiError::new(
                Code::Invalid,
                "the list of hosts has only empty lines",
                "name each host as [USER@]HOST[:PORT]",
            ));
        }

        for (flag, value) in self.join_values() {
            let value = value.unwrap_or_default();
            let address = value
                .parse()
                .or_else(|_| value.parse().map(|socket: SocketAddr| socket.ip()));
            if self.destinations().len() > 1 && address.is_ok_and(|ip: IpAddr| !ip.is_unspecified()) {
                return Err(ApiError::new(
                    Code::Invalid,
                    format!(
                        "{flag} {value} fits only one of the {} hosts",
                        self.destinations().len()
                    ),
                    "name a device, such as eth1, or add the hosts one by one",
                ));
            }
        }

        self.packages.iter().try_for_each(|package| package.open().map(drop))
    }
}
