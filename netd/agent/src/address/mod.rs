//! Determines and stores the addresses at which other nodes reach this one.
//!
//! An address is not part of the node's identity. A configured address stays fixed, while an automatic one follows the
//! host. [`NodeAddress`] records the flags of `cluster init` or `join`, and the last choice.
//!
//! `choose` has the rules, `bind` opens listeners, and `port_conflicts` checks that ports are free.

mod bind;
mod choose;
mod port_conflicts;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use choose::choose;
use model::{ApiError, BadValue};
use netd_config::{AddressName, Config};
use netd_rpc::NodeAddresses;
use serde::{Deserialize, Serialize};

use crate::{
    host::{self, LocalAddress, PROBE_ADDRESS, PROBE_ADDRESS6},
    node_file,
};

pub(crate) use bind::wildcard;
pub(crate) use port_conflicts::auto_ports_in_use;

pub use bind::{bind_rpc, bind_rpc_with_freebind, rpc_listen};
pub use port_conflicts::{RequiredPorts, check_ports_free, check_publishable, check_range};

/// An address or interface with an optional port: `198.51.100.1`, `198.51.100.1:2377`, `[2001:db8::1]:2377`,
/// `eth0:2377`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenAddress {
    pub at: AddressName,
    pub port: Option<u16>,
}

impl FromStr for ListenAddress {
    type Err = BadValue;

    fn from_str(s: &str) -> Result<Self, BadValue> {
        match s.parse::<AddressName>() {
            Ok(at) => return Ok(ListenAddress { at, port: None }),
            Err(e) if s.parse::<IpAddr>().is_ok() => return Err(e),
            Err(_) => {}
        }

        let invalid = |why| BadValue::new("address", s, why, "198.51.100.1:2377, [2001:db8::1]:2377 or eth0:2377");
        let (at, port) = s
            .rsplit_once(':')
            .ok_or_else(|| invalid("is neither an IP address nor the name of a device"))?;
        let port = port.parse::<u16>().ok().filter(|port| *port > 0);
        let at = at
            .strip_prefix('[')
            .and_then(|address| address.strip_suffix(']'))
            .unwrap_or(at);
        Ok(ListenAddress {
            at: at.parse()?,
            port: Some(port.ok_or_else(|| invalid("has no port between 1 and 65535"))?),
        })
    }
}

/// How this node's address was decided, and what it was last. Kept on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    /// The address at which other nodes reach this one. `None` until it has been chosen.
    pub advertise: Option<IpAddr>,
    /// The device that last had the advertised address.
    #[serde(default)]
    pub interface: Option<String>,
    /// Those of the addresses in use that were once assigned to this host. Only these can be reported as
    /// lost: an address that the host never had belongs to a NAT in front of it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub held: BTreeSet<IpAddr>,
    /// The configured value. With `None`, the address is chosen again whenever the host's addresses change.
    #[serde(default)]
    pub asked: Option<AddressName>,
    /// Port that others reach the managers' RPC at, where it is not the one listened on (NAT).
    #[serde(default)]
    pub port: Option<u16>,
    /// Where peers send VXLAN packets. Defaults to the advertised address.
    #[serde(default)]
    pub data_path: Option<AddressName>,
    /// Whether the cluster's tunnels use IPv6. Set once this node has found its own address to be of the other family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_tunnels: Option<bool>,
    /// Overrides `cluster.listen`, the listen address of the managers' RPC.
    #[serde(default)]
    pub listen: Option<SocketAddr>,
    /// Overrides `cluster.gossip_port`.
    #[serde(default)]
    pub gossip_port: Option<u16>,
    /// The manager that this node joined through. Among several addresses, the one that routes there wins.
    #[serde(default)]
    pub toward: Option<IpAddr>,
    /// The managers' gossip addresses at the time when this node joined.
    #[serde(default)]
    pub seeds: Vec<SocketAddr>,
    /// Overrides `cluster.announce`, the discovery registry in which this node is listed.
    #[serde(default)]
    pub announce: Option<String>,
    /// The discovery URL used at join. Queried again if all managers have moved.
    #[serde(default)]
    pub discover: Option<String>,
}

/// The address flags of init and join.
#[derive(Debug, Clone, Copy, Default)]
pub struct AddressFlags<'a> {
    /// `--advertise-addr`
    pub advertise: Option<&'a str>,
    /// `--listen-addr`
    pub listen: Option<&'a str>,
    /// `--data-path-addr`
    pub data_path: Option<&'a str>,
    /// `--gossip-port`
    pub gossip_port: Option<u16>,
    /// `--announce`
    pub announce: Option<&'a str>,
    /// `--discover`
    pub discover: Option<&'a str>,
    /// The manager that is joined.
    pub toward: Option<IpAddr>,
}

impl NodeAddress {
    /// Parses the flags without choosing an address. Fails if one is malformed or names a missing interface.
    pub async fn from_flags(flags: AddressFlags<'_>, config: &Config) -> Result<NodeAddress, ApiError> {
        let advertise: Option<ListenAddress> = flags.advertise.map(str::parse).transpose()?;
        let listen = match flags.listen.map(parse_listen_address).transpose()? {
            None => None,
            Some(flag) => {
                let port = flag.port.unwrap_or(config.cluster.listen.port());
                let ip = match flag.at {
                    AddressName::Address(address) => address,
                    AddressName::Interface(name) => choose::interface_address(&local_addresses().await?, &name)?,
                };
                Some(SocketAddr::new(ip, port))
            }
        };

        Ok(NodeAddress {
            advertise: None,
            interface: None,
            held: BTreeSet::new(),
            port: advertise.as_ref().and_then(|address| address.port),
            asked: advertise.map(|address| address.at),
            data_path: flags.data_path.map(str::parse).transpose()?,
            ipv6_tunnels: None,
            listen,
            gossip_port: flags.gossip_port,
            toward: flags.toward,
            seeds: Vec::new(),
            announce: flags.announce.map(str::to_owned),
            discover: flags.discover.map(str::to_owned),
        })
    }

    /// The configuration, overridden by the flags of init or join.
    pub fn effective(&self, config: &Config) -> Config {
        let mut config = config.clone();
        if let Some(listen) = self.listen {
            config.cluster.listen = listen;
        }
        if let Some(port) = self.gossip_port {
            config.cluster.gossip_port = port;
        }
        if self.announce.is_some() {
            config.cluster.announce.clone_from(&self.announce);
        }
        if self.asked.is_some() {
            config.cluster.advertise.clone_from(&self.asked);
        }
        if self.data_path.is_some() {
            config.datapath.address.clone_from(&self.data_path);
        }
        config
    }

    /// Determines the current addresses from the host. `config` must be the effective configuration.
    pub async fn detect(&self, config: &Config) -> Result<NodeAddresses, ApiError> {
        let local = local_addresses().await?;
        let toward = self.toward;
        let route_source = netd_support::sync::spawn_blocking(move || match toward {
            Some(manager) => host::source_towards(manager),
            None => host::source_towards(PROBE_ADDRESS.into()).or_else(|| host::source_towards(PROBE_ADDRESS6.into())),
        })
        .await
        .map_err(|e| ApiError::internal("the route to the manager", e))?;
        choose(self, config, &local, route_source)
    }

    /// Returns the addresses of the last choice, or `None` if there has been none.
    pub fn last_known(&self, config: &Config) -> Option<NodeAddresses> {
        let advertise = self.advertise?;
        let data_path = match &config.datapath.address {
            Some(AddressName::Address(address)) => *address,
            _ => advertise,
        };
        Some(NodeAddresses {
            advertise,
            interface: self.interface.clone(),
            rpc: SocketAddr::new(advertise, self.port.unwrap_or(config.cluster.listen.port())),
            gossip: SocketAddr::new(advertise, config.cluster.gossip_port),
            data_path,
            source: data_path,
            named_device: choose::named_device(config, self.interface.as_ref()),
            problem: None,
        })
    }

    /// Records the current addresses.
    pub fn record(&mut self, current: &NodeAddresses) {
        self.advertise = Some(current.advertise);
        let is_on_host = current.interface.is_some();
        // The device of a lost address is remembered, because a replacement is looked for there.
        if is_on_host || !self.held.contains(&current.advertise) {
            self.interface.clone_from(&current.interface);
        }

        self.held
            .retain(|address| [current.advertise, current.data_path].contains(address));
        if is_on_host {
            self.held.insert(current.advertise);
        }
        if current.source == current.data_path {
            self.held.insert(current.source);
        }
    }

    /// Returns the settings and addresses that result from moving this node to the addresses in `flags`.
    ///
    /// A listen or data path address that was the old advertised address, or loopback, follows the move.
    pub async fn moved(
        &self,
        flags: AddressFlags<'_>,
        config: &Config,
    ) -> Result<(NodeAddress, NodeAddresses), ApiError> {
        let before = self.effective(config);
        let requested = NodeAddress::from_flags(flags, &before).await?;
        let follows_move = |ip: IpAddr| ip.is_loopback() || Some(ip) == self.advertise;

        let data_path = match (requested.data_path, &before.datapath.address) {
            (None, Some(AddressName::Address(ip))) if follows_move(*ip) => requested.asked.clone(),
            (explicit, _) => explicit,
        };
        let mut moved = NodeAddress {
            interface: None,
            held: BTreeSet::new(),
            port: requested.port.or(self.port),
            listen: requested.listen.or(self.listen),
            data_path: data_path.or_else(|| self.data_path.clone()),
            asked: requested.asked,
            ..self.clone()
        };
        let current = moved.detect(&moved.effective(config)).await?;

        let address_changed = Some(current.advertise) != self.advertise;
        if address_changed && requested.listen.is_none() && follows_move(before.cluster.listen.ip()) {
            let local_ip = if current.interface.is_some() {
                current.advertise
            } else {
                current.source
            };
            moved.listen = Some(SocketAddr::new(local_ip, before.cluster.listen.port()));
        }
        moved.record(&current);
        Ok((moved, current))
    }

    pub fn save(&self, config: &Config) -> Result<(), ApiError> {
        node_file::save_address(&config.node.state_dir, self).map_err(|e| ApiError::internal("this node's address", e))
    }

    pub fn load(config: &Config) -> Result<NodeAddress, ApiError> {
        node_file::address(&config.node.state_dir).map_err(|e| ApiError::internal("this node's address", e))
    }
}

/// Determines this node's addresses at startup. Falls back to the last ones if that fails (link down, DHCP late), so
/// forwarding continues. The host's next address change triggers a retry.
pub async fn startup_addresses(
    mut settings: NodeAddress,
    config: &Config,
) -> Result<(NodeAddress, NodeAddresses), ApiError> {
    let current = match (settings.detect(config).await, settings.last_known(config)) {
        (Ok(current), _) => {
            settings.record(&current);
            current
        }
        (Err(e), Some(last)) => {
            tracing::warn!(
                "{}; continuing with the last address, {}; hint: {}",
                e.message,
                last.advertise,
                e.hint
            );
            last
        }
        (Err(e), None) => return Err(e),
    };

    settings.save(config)?;
    Ok((settings, current))
}

/// Parses `--listen-addr`. Unlike other addresses, it may be one of the wildcards `0.0.0.0` and `::`.
fn parse_listen_address(text: &str) -> Result<ListenAddress, BadValue> {
    if let Ok(address) = text.parse::<SocketAddr>()
        && address.ip().is_unspecified()
        && address.port() > 0
    {
        return Ok(ListenAddress {
            at: AddressName::Address(address.ip()),
            port: Some(address.port()),
        });
    }
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => Ok(ListenAddress {
            at: AddressName::Address(ip),
            port: None,
        }),
        _ => text.parse(),
    }
}

async fn local_addresses() -> Result<Vec<LocalAddress>, ApiError> {
    netd_support::sync::spawn_blocking(host::local_addresses)
        .await
        .map_err(|e| ApiError::internal("addresses of this host", e))?
        .map_err(|e| ApiError::internal("addresses of this host", kernel::explain(&e)))
}
