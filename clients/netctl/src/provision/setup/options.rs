//! The command line of `netctl setup`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use ::cluster::settings::SettingsChange;
use model::{ApiError, Code, fields::ClusterFields};

use crate::provision::{
    cluster::ENCRYPTION_KEY,
    destination::{Destination, HostArgument},
    options::Options,
    package::Package,
};

pub(super) const EMAIL_KEY: &str = "acme-email";
pub(super) const DATA_PATH_PORT_KEY: &str = "data-path-port";

#[derive(Debug, Default, clap::Args)]
pub struct SetupOptions {
    /// Further hosts, to log in to with ssh. A user other than root needs sudo.
    #[arg(value_name = "[USER@]HOST[:PORT]")]
    pub(super) hosts: Vec<HostArgument>,
    /// Your contact at Let's Encrypt, which HTTPS needs. With it you accept their terms.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_email)]
    pub(super) email: Option<String>,
    /// Leave the tasks' traffic between nodes unencrypted, which saves CPU and needs no WireGuard.
    #[arg(long)]
    pub(super) no_encryption: bool,
    /// Leave Docker alone, and accept hosts without it.
    #[arg(long)]
    pub(super) no_docker: bool,
    /// Install this .deb, .rpm or tarball on the hosts that it fits; may be repeated; default: this host's own files.
    #[arg(long = "package", value_name = "FILE")]
    packages: Vec<Package>,
    /// Option for ssh -o, such as IdentityFile=key or StrictHostKeyChecking=accept-new; may be repeated.
    #[arg(long = "ssh-option", value_name = "KEY=VALUE")]
    ssh_options: Vec<String>,
    /// Address at which other nodes reach this host, or the device that has it on every host.
    #[arg(long, value_name = "ADDR|DEVICE[:PORT]")]
    pub(super) advertise_addr: Option<String>,
    /// Address at which this host receives VXLAN traffic, or the device that has it on every host.
    #[arg(long, value_name = "ADDR|DEVICE")]
    pub(super) data_path_addr: Option<String>,
    /// Listen address for manager RPC; default: 0.0.0.0:2377. The other hosts take the same port.
    #[arg(long, value_name = "ADDR|DEVICE[:PORT]")]
    pub(super) listen_addr: Option<String>,
    /// TCP and UDP port of gossip on all hosts; default: 7946.
    #[arg(long, value_name = "PORT")]
    pub(super) gossip_port: Option<u16>,
    /// UDP port of VXLAN on all hosts; default: 4789.
    #[arg(long, value_name = "PORT")]
    pub(super) data_path_port: Option<u16>,
}

fn parse_email(text: &str) -> Result<String, &'static str> {
    match text.split_once('@') {
        Some((user, domain)) if !user.is_empty() && domain.contains('.') => Ok(text.to_owned()),
        _ => Err("use a mail address such as me@example.com"),
    }
}

/// Returns the IP address in `ADDR[:PORT]`, or `None` if the text names a device.
fn literal_address(text: &str) -> Option<IpAddr> {
    let with_port = text.parse().map(|socket: SocketAddr| socket.ip());
    with_port.or_else(|_| text.parse()).ok()
}

fn is_loopback(text: &str) -> bool {
    text == "lo" || literal_address(text).is_some_and(|ip| ip.is_loopback())
}

/// Keeps a flag's value if it can hold on every host: a device, or the address 0.0.0.0.
fn if_valid_everywhere(value: Option<&String>) -> Option<String> {
    let is_valid_everywhere = |text: &&String| literal_address(text).is_none_or(|ip| ip.is_unspecified());
    value.filter(is_valid_everywhere).cloned()
}

/// What the user asks for. netctl parses the flags that `cluster init` and `address add` have too.
pub struct Request<'a> {
    pub options: &'a SetupOptions,
    /// The values of `--set`.
    pub settings: BTreeMap<String, String>,
    /// The floating addresses that the cluster is to have.
    pub addresses: &'a [IpAddr],
}

impl Request<'_> {
    /// Returns the settings that the command line names, by `--set` or by a flag of their own.
    pub(super) fn all_settings(&self) -> BTreeMap<String, String> {
        let mut settings = self.settings.clone();
        settings.extend(self.options.settings_of_flags());

        // The plan depends on this value, and netd accepts several words for it.
        if let Some(value) = settings.get_mut(ENCRYPTION_KEY)
            && ["on", "true", "yes"].contains(&value.trim().to_ascii_lowercase().as_str())
        {
            *value = "on".to_owned();
        }
        settings
    }

    /// Refuses what is wrong on any host.
    pub(super) fn check(&self) -> Result<(), ApiError> {
        let of_flags = self.options.settings_of_flags();
        if let Some(key) = of_flags.keys().find(|key| self.settings.contains_key(*key)) {
            let message = format!("{key} is given twice, by its flag and by --set");
            return Err(ApiError::new(Code::Invalid, message, "leave out one of them"));
        }
        if self.settings.contains_key("autolock") {
            return Err(ApiError::new(
                Code::Invalid,
                "setup does not set autolock, whose key you must not overlook",
                "turn it on afterwards: netctl cluster update autolock=true",
            ));
        }
        self.options.check()?;

        // netd would refuse a wrong setting too, but only after the first host has been changed.
        let mut settings = self.all_settings();
        // Only `cluster init` knows this key, and checks it itself.
        settings.remove("format");
        SettingsChange::parse(settings, &ClusterFields::default()).map(drop)
    }
}

impl SetupOptions {
    pub(super) fn destinations(&self) -> Vec<&Destination> {
        self.hosts.iter().flat_map(|argument| &argument.0).collect()
    }

    fn settings_of_flags(&self) -> BTreeMap<String, String> {
        let mut settings = BTreeMap::new();
        if let Some(email) = &self.email {
            settings.insert(EMAIL_KEY.into(), email.clone());
        }
        if let Some(port) = self.data_path_port {
            settings.insert(DATA_PATH_PORT_KEY.into(), port.to_string());
        }
        if self.no_encryption {
            settings.insert(ENCRYPTION_KEY.into(), "off".into());
        }
        settings
    }

    /// Returns the options with which `netctl node add` would add the further hosts.
    pub(super) fn for_further_hosts(&self) -> Options {
        Options {
            hosts: self.hosts.clone(),
            packages: self.packages.clone(),
            no_docker: self.no_docker,
            ssh_options: self.ssh_options.clone(),
            advertise_addr: if_valid_everywhere(self.advertise_addr.as_ref()),
            data_path_addr: if_valid_everywhere(self.data_path_addr.as_ref()),
            listen_addr: if_valid_everywhere(self.listen_addr.as_ref()),
            gossip_port: self.gossip_port,
            ..Options::default()
        }
    }

    /// Lists the flags whose value is an address of the first host, as `--FLAG=VALUE`.
    pub(super) fn first_host_flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        for (flag, value) in [
            ("--advertise-addr", &self.advertise_addr),
            ("--data-path-addr", &self.data_path_addr),
            ("--listen-addr", &self.listen_addr),
        ] {
            if let Some(address) = value
                && if_valid_everywhere(Some(address)).is_none()
            {
                flags.push(format!("{flag}={address}"));
            }
        }
        flags
    }

    /// Whether the first host is to advertise a loopback address. It advertises the one it listens on by default.
    pub(super) fn is_on_loopback(&self) -> bool {
        let advertised = self.advertise_addr.as_ref().or(self.listen_addr.as_ref());
        advertised.is_some_and(|value| is_loopback(value))
    }

    /// Refuses further hosts that could never reach the first one, and packages that cannot be read.
    fn check(&self) -> Result<(), ApiError> {
        for value in [&self.advertise_addr, &self.listen_addr].into_iter().flatten() {
            if is_loopback(value) && !self.destinations().is_empty() {
                return Err(ApiError::new(
                    Code::Invalid,
                    format!("other hosts cannot reach this one at {value}"),
                    "name an address that they reach, or no further hosts",
                ));
            }
        }
        self.for_further_hosts().check()
    }
}
