//! Checks that the ports a node needs are free before anything is created. Errors name the holder, and the flag that
//! selects another port.
//!
//! [`check_ports_free`] covers netd's own ports. The other checks cover the ports that a service is about
//! to publish, or a container to map.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use kernel::{
    netns::Netns,
    rtnl::{Link, Rtnl},
    sockdiag::{self, Holder},
};
use model::{
    ApiError, Code, PortRange, PortSpec, Proto, PublishAddress,
    problem::{Explain, Problem},
};
use netd_rpc::message::NodeAnswer;
use netd_util::shell::Word;
use overlay::names;

use crate::host;

/// Ports that are about to be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequiredPorts {
    /// Managers' RPC (TCP), when this node is to be a manager.
    pub rpc: Option<SocketAddr>,
    /// Gossip (TCP and UDP) on all addresses.
    pub gossip: u16,
    /// The tunnel (UDP), when the cluster's `data-path-port` is known.
    pub vxlan: Option<u16>,
    /// Directory of the networks' namespaces, which hold the VXLAN devices of the IPVS data path.
    pub sandboxes: PathBuf,
    /// The namespace of netd's WireGuard device. If an earlier membership has left it, that device may hold the port.
    pub wireguard_namespace: PathBuf,
}

/// A required port that another program holds.
struct Conflict {
    message: String,
    /// The flag that would select another port.
    hint: String,
}

/// Fails if another program holds one of `ports`, and lists all conflicts. Blocking.
pub fn check_ports_free(ports: &RequiredPorts) -> Result<(), ApiError> {
    let mut conflicts = Vec::new();
    if let Some(address) = ports.rpc
        && let Some(holder) = find_listener(Proto::Tcp, address)?
    {
        conflicts.push(Conflict {
            message: format!(
                "the managers' port {}/{} is held by {holder}",
                address.port(),
                Proto::Tcp
            ),
            hint: format!("--listen-addr 0.0.0.0:{}", alternative_port(address.port())),
        });
    }

    for proto in [Proto::Tcp, Proto::Udp] {
        if let Some(holder) = find_listener(proto, (Ipv4Addr::UNSPECIFIED, ports.gossip).into())? {
            conflicts.push(Conflict {
                message: format!("gossip's port {}/{proto} is held by {holder}", ports.gossip),
                hint: format!("--gossip-port {}", alternative_port(ports.gossip)),
            });
        }
    }

    if let Some(port) = ports.vxlan
        && !ports.wireguard_namespace.is_file()
        && let Some(holder) = vxlan_holder(port, &ports.sandboxes)?
    {
        let alternative = alternative_port(port);
        let update_hint = format!(
            "in a cluster that there is: netctl cluster update data-path-port={}",
            Word(&alternative)
        );
        conflicts.push(Conflict {
            message: format!("the data path's port {port}/udp is held by {holder}"),
            hint: format!("--data-path-port {alternative}\n{update_hint}"),
        });
    }

    if conflicts.is_empty() {
        return Ok(());
    }
    let (messages, mut hints): (Vec<String>, Vec<String>) = conflicts
        .into_iter()
        .map(|conflict| (conflict.message, conflict.hint))
        .unzip();
    hints.dedup();
    Err(ApiError::new(Code::Conflict, messages.join("\n"), hints.join("\n"))
        .because("port_held")
        .about("node", "self"))
}

/// An alternative port to suggest.
const fn alternative_port(port: u16) -> u16 {
    match port.checked_add(10_000) {
        Some(port) => port,
        None => port - 10_000,
    }
}

fn listing_failed(error: impl std::fmt::Display) -> ApiError {
    ApiError::internal("listing the ports in use", error)
}

/// Finds a socket that would keep netd from binding `address`.
fn find_listener(proto: Proto, address: SocketAddr) -> Result<Option<Holder>, ApiError> {
    let holders = sockdiag::find_listening_processes(proto, address.port()).map_err(|e| listing_failed(e.explain()))?;
    Ok(holders.into_iter().find(|holder| {
        let bound = holder.at.ip().to_canonical();
        address.ip().is_unspecified() || bound.is_unspecified() || address.ip() == bound
    }))
}

fn is_vxlan_on_port(link: &Link, port: u16) -> bool {
    link.vxlan.is_some_and(|vxlan| vxlan.port == port)
}

/// Names the holder of the VXLAN port, unless it is netd's own device.
fn vxlan_holder(port: u16, sandboxes: &Path) -> Result<Option<String>, ApiError> {
    let links = Rtnl::open()
        .and_then(|mut rtnl| rtnl.links())
        .map_err(|e| listing_failed(e.explain()))?;
    let mut tunnels = links.iter().filter(|link| is_vxlan_on_port(link, port));
    let host_has_own_tunnel = tunnels
        .clone()
        .any(|link| [names::VXLAN, names::ENCRYPTED_VXLAN].contains(&link.name.as_str()));
    if host_has_own_tunnel || any_sandbox_tunnel(sandboxes, port) {
        return Ok(None);
    }
    if let Some(link) = tunnels.next() {
        return Ok(Some(format!("the VXLAN device {}", link.name)));
    }

    let holders = sockdiag::find_listening_processes(Proto::Udp, port).map_err(|e| listing_failed(e.explain()))?;
    Ok(holders.first().map(|holder| match holder.pid {
        Some(_) => holder.to_string(),
        None => "a VXLAN device in another namespace (dockerd in swarm mode makes such, flannel too)".to_owned(),
    }))
}

/// Whether a network's namespace has one of netd's VXLAN devices on `port`. Skips unreadable namespaces.
///
/// An earlier membership may have left such devices, even if its state is gone. The reconciler's first pass
/// adopts or removes them.
fn any_sandbox_tunnel(directory: &Path, port: u16) -> bool {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter_map(|path| Some((names::sandbox_of(&path)?, Netns::open(&path).ok()?)))
        .any(|(vni, netns)| has_tunnel(&netns, &names::tunnel_alias(vni), port))
}

/// Whether `netns` has a VXLAN device with `alias` on `port`. `false` if its devices cannot be listed.
fn has_tunnel(netns: &Netns, alias: &str, port: u16) -> bool {
    let Ok(mut rtnl) = netns.rtnl() else { return false };
    let Ok(links) = rtnl.links() else { return false };
    links
        .iter()
        .any(|link| link.alias.as_deref() == Some(alias) && is_vxlan_on_port(link, port))
}

/// Checks whether a port can be published here, and names its holder if not. Blocking.
pub fn check_publishable(port: &PortSpec) -> NodeAnswer {
    check_holders(port.on, || {
        if port.is_auto() {
            // The port has no number yet, so only its address can be checked.
            Ok(Vec::new())
        } else {
            sockdiag::holders(port.proto, port.published)
        }
    })
}

/// Checks whether a range of ports can be published here, ignoring the programs in `except`. Blocking.
///
/// Only listeners count. A wide range nearly always contains the port of some outgoing connection, which
/// keeps working.
pub fn check_range(range: &PortRange, except: &[String]) -> NodeAnswer {
    check_holders(range.on, || {
        let mut all = sockdiag::find_listening_processes_within(range.proto, range.numbers())?;
        all.retain(|holder| holder.command.as_ref().is_none_or(|name| !except.contains(name)));
        Ok(all)
    })
}

/// Looks among `holders` for a socket on an address that `on` selects. Answers `NotHere`, without listing any
/// sockets, if this host has no such address.
fn check_holders(
    on: PublishAddress,
    holders: impl FnOnce() -> Result<Vec<Holder>, sockdiag::SockDiagError>,
) -> NodeAnswer {
    let selected = match selected_addresses(on) {
        Ok(selected) => selected,
        Err(why) => return NodeAnswer::Failed { why: why.to_string() },
    };
    if selected.as_ref().is_some_and(BTreeSet::is_empty) {
        return NodeAnswer::NotHere;
    }

    match holders() {
        Ok(all) => match all.iter().find(|holder| overlaps(holder.at.ip(), selected.as_ref())) {
            Some(holder) => NodeAnswer::Taken {
                owner: holder.to_string(),
                program: holder.command.clone(),
                by_neighbour: None,
            },
            None => NodeAnswer::Free,
        },
        Err(e) => NodeAnswer::Failed {
            why: e.explain().to_string(),
        },
    }
}

/// Whether a socket bound to `at` receives packets for one of `selected`. `None` stands for all addresses.
fn overlaps(at: IpAddr, selected: Option<&BTreeSet<IpAddr>>) -> bool {
    let at = at.to_canonical();
    let Some(selected) = selected else { return true };
    match at {
        // A wildcard IPv6 socket usually accepts IPv4 too.
        IpAddr::V6(ip) if ip.is_unspecified() => true,
        IpAddr::V4(ip) if ip.is_unspecified() => selected.iter().any(IpAddr::is_ipv4),
        at => selected.contains(&at),
    }
}

/// The local addresses that `on` selects; `None` stands for all.
fn selected_addresses(on: PublishAddress) -> Result<Option<BTreeSet<IpAddr>>, Problem> {
    let selected = match on {
        PublishAddress::All => return Ok(None),
        PublishAddress::Address(ip) if host::holds_floating(ip) => [ip].into(),
        PublishAddress::Address(ip) => addresses_by_device(on)?
            .into_iter()
            .map(|(_, address)| address)
            .filter(|address| *address == ip)
            .collect(),
        PublishAddress::Device(device) => addresses_by_device(on)?
            .into_iter()
            .filter(|(name, _)| name == device.as_str())
            .map(|(_, address)| address)
            .collect(),
    };
    Ok(Some(selected))
}

/// Lists the host's addresses with their devices, including those that only a local route provides.
///
/// A local route may cover a whole prefix, which is too large to list. Of such a prefix, only the address that
/// `on` names is included.
fn addresses_by_device(on: PublishAddress) -> Result<Vec<(String, IpAddr)>, Problem> {
    let assigned = host::local_addresses().map_err(|e| e.explain())?;
    let mut addresses: Vec<_> = assigned
        .into_iter()
        .map(|entry| (entry.interface, entry.address))
        .collect();

    for (prefix, device) in host::local_routes().map_err(|e| e.explain())? {
        if let PublishAddress::Address(ip) = on {
            if prefix.contains(&ip) {
                addresses.push((device, ip));
            }
        } else if prefix.prefix_len() == prefix.max_prefix_len() {
            addresses.push((device, prefix.addr()));
        }
    }
    addresses.push(("lo".to_owned(), Ipv4Addr::LOCALHOST.into()));
    Ok(addresses)
}

/// The ports of [`PortSpec::AUTO`] that local sockets use, or that are `mapped`. Blocking.
pub(crate) fn auto_ports_in_use(mapped: Vec<u16>) -> NodeAnswer {
    match sockdiag::ports_in_use() {
        Ok(all) => {
            let ports: BTreeSet<u16> = all
                .into_iter()
                .chain(mapped)
                .filter(|port| PortSpec::AUTO.contains(port))
                .collect();
            NodeAnswer::Ports {
                ports: ports.into_iter().collect(),
            }
        }
        Err(e) => NodeAnswer::Failed {
            why: e.explain().to_string(),
        },
    }
}
