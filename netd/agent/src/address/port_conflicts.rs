//! Checks that the ports a node needs are free before anything is created. Errors name the holder, and the flag that
//! selects another port.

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
use model::{ApiError, Code, PortRange, PortSpec, Proto, PublishAddress};
use netd_rpc::message::NodeAnswer;
use overlay::names;

use crate::host;

/// Ports that are about to be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequiredPorts {
    /// Managers' RPC (TCP), when this node is to be a manager.
    pub rpc: Option<SocketAddr>,
    /// Gossip (TCP and UDP) on all addresses.
    pub gossip: u16,
    /// VXLAN (UDP), when the cluster's port is known.
    pub vxlan: Option<u16>,
    /// Directory of the networks' namespaces, which hold the VXLAN devices of the IPVS data path.
    pub sandboxes: PathBuf,
}

/// Refuses if somebody else holds one of them. Blocking.
pub fn check_ports_free(ports: &RequiredPorts) -> Result<(), ApiError> {
    let any = |port| SocketAddr::from(([0, 0, 0, 0], port));
    let mut taken = Vec::new();
    if let Some(at) = ports.rpc {
        taken.extend(find_conflict(Proto::Tcp, at, "the managers' port", |p| {
            format!("--listen-addr 0.0.0.0:{p}")
        })?);
    }
    for proto in [Proto::Tcp, Proto::Udp] {
        let flag = |p| format!("--gossip-port {p}");
        taken.extend(find_conflict(proto, any(ports.gossip), "gossip's port", flag)?);
    }
    if let Some(port) = ports.vxlan
        && let Some(who) = vxlan_holder(port, &ports.sandboxes)?
    {
        let what = format!("the data path's port {port}/udp is held by {who}");
        let free = alternative_port(port);
        let later = format!("in a cluster that there is: netctl cluster update data-path-port={free}");
        taken.push((what, format!("--data-path-port {free}\n{later}")));
    }
    if taken.is_empty() {
        return Ok(());
    }
    let (what, mut flags): (Vec<String>, Vec<String>) = taken.into_iter().unzip();
    flags.dedup();
    Err(ApiError::new(Code::Conflict, what.join("\n"), flags.join("\n"))
        .because("port_held")
        .about("node", "self"))
}

/// An alternative port to suggest.
const fn alternative_port(port: u16) -> u16 {
    match port.checked_add(10_000) {
        Some(p) => p,
        None => port - 10_000,
    }
}

fn find_conflict(
    proto: Proto,
    at: SocketAddr,
    what: &str,
    flag: impl Fn(u16) -> String,
) -> Result<Option<(String, String)>, ApiError> {
    let holders =
        sockdiag::listening(proto, at.port()).map_err(|e| ApiError::internal("listing the ports in use", e))?;
    let clash = |h: &&Holder| {
        let same = |a: IpAddr, b: IpAddr| a.is_unspecified() || b.is_unspecified() || a == b;
        same(at.ip(), h.at.ip().to_canonical())
    };
    Ok(holders.iter().find(clash).map(|h| {
        let text = format!("{what} {}/{proto} is held by {h}", at.port());
        (text, flag(alternative_port(at.port())))
    }))
}

/// Names the holder of the VXLAN port, unless it is netd's own device.
fn vxlan_holder(port: u16, sandboxes: &Path) -> Result<Option<String>, ApiError> {
    let failed = |e| ApiError::internal("listing the ports in use", e);
    let links = Rtnl::open()
        .and_then(|mut r| r.links())
        .map_err(|e| failed(e.to_string()))?;
    let at = |l: &&Link| l.vxlan.is_some_and(|v| v.port == port);
    let mut tunnels = links.iter().filter(at);
    if tunnels
        .clone()
        .any(|l| [names::VXLAN, names::ENCRYPTED_VXLAN].contains(&l.name.as_str()))
        || any_sandbox_tunnel(sandboxes, &at)
    {
        return Ok(None);
    }
    if let Some(l) = tunnels.next() {
        return Ok(Some(format!("the VXLAN device {}", l.name)));
    }
    let holders = sockdiag::listening(Proto::Udp, port).map_err(|e| failed(e.to_string()))?;
    Ok(holders.first().map(|h| match h.pid {
        Some(_) => h.to_string(),
        None => "a VXLAN device in another namespace (dockerd in swarm mode makes such, flannel too)".to_owned(),
    }))
}

/// Whether `matches` accepts any netd device in a sandbox. An earlier membership may have left some, even if the state
/// is gone; the first pass adopts or removes them. Skips unreadable sandboxes.
fn any_sandbox_tunnel(folder: &Path, matches: &dyn Fn(&&Link) -> bool) -> bool {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|e| e.path())
        .filter_map(|path| Some((names::sandbox_of(&path)?, Netns::open(&path).ok()?)))
        .any(|(vni, ns)| {
            let links = ns.rtnl().ok().and_then(|mut r| r.links().ok()).unwrap_or_default();
            let ours = |l: &&Link| l.alias.as_deref() == Some(names::tunnel_alias(vni).as_str());
            links.iter().filter(ours).any(|l| matches(&l))
        })
}

/// Checks whether a port can be published here, and names its holder if not. Blocking.
pub fn check_publishable(port: &PortSpec) -> NodeAnswer {
    check_holders(port.on, || {
        if port.is_auto() {
            Ok(Vec::new())
        } else {
            sockdiag::holders(port.proto, port.published)
        }
    })
}

/// The same for a range, which the programs in `except` may hold. Only listeners count: a wide range nearly always has
/// some outgoing connection, and that goes on.
pub fn check_range(range: &PortRange, except: &[String]) -> NodeAnswer {
    check_holders(range.on, || {
        let mut all = sockdiag::listening_within(range.proto, range.numbers())?;
        all.retain(|holder| holder.command.as_ref().is_none_or(|name| !except.contains(name)));
        Ok(all)
    })
}

fn check_holders(
    on: PublishAddress,
    holders: impl FnOnce() -> Result<Vec<Holder>, sockdiag::SockDiagError>,
) -> NodeAnswer {
    let selected = match selected_addresses(on) {
        Ok(selected) => selected,
        Err(why) => return NodeAnswer::Failed { why },
    };
    if selected.as_ref().is_some_and(BTreeSet::is_empty) {
        return NodeAnswer::NotHere;
    }
    match holders() {
        Ok(all) => match all.iter().find(|h| overlaps(h.at.ip(), selected.as_ref())) {
            Some(holder) => NodeAnswer::Taken {
                owner: holder.to_string(),
                program: holder.command.clone(),
            },
            None => NodeAnswer::Free,
        },
        Err(e) => NodeAnswer::Failed { why: e.to_string() },
    }
}

/// Whether a socket bound to `at` receives packets for one of `selected`. `None` stands for all addresses.
fn overlaps(at: IpAddr, selected: Option<&BTreeSet<IpAddr>>) -> bool {
    let at = at.to_canonical();
    let Some(selected) = selected else { return true };
    match at {
        // A wildcard IPv6 socket usually accepts IPv4 too.
        IpAddr::V6(a) if a.is_unspecified() => true,
        IpAddr::V4(a) if a.is_unspecified() => selected.iter().any(IpAddr::is_ipv4),
        at => selected.contains(&at),
    }
}

/// The local addresses that `on` selects; `None` stands for all.
fn selected_addresses(on: PublishAddress) -> Result<Option<BTreeSet<IpAddr>>, String> {
    let here = || -> Result<Vec<(String, IpAddr)>, String> {
        let all = host::local_addresses().map_err(|e| e.to_string())?;
        let own = all.into_iter().map(|l| (l.interface, l.address));
        let routes = host::local_routes().map_err(|e| e.to_string())?;
        let routed = routes.into_iter().filter_map(|(prefix, device)| match on {
            PublishAddress::Address(ip) => prefix.contains(&ip).then_some((device, ip)),
            _ => (prefix.prefix_len() == prefix.max_prefix_len()).then_some((device, prefix.addr())),
        });
        Ok(own
            .chain(routed)
            .chain([("lo".to_owned(), Ipv4Addr::LOCALHOST.into())])
            .collect())
    };
    let of = |fits: &dyn Fn(&str, IpAddr) -> bool| -> Result<Option<BTreeSet<IpAddr>>, String> {
        let all = here()?.into_iter().filter(|(name, a)| fits(name, *a));
        Ok(Some(all.map(|(_, a)| a).collect()))
    };
    match on {
        PublishAddress::All => Ok(None),
        PublishAddress::Address(ip) if host::holds_floating(ip) => Ok(Some([ip].into())),
        PublishAddress::Address(ip) => of(&|_, a| a == ip),
        PublishAddress::Device(d) => of(&|name, _| name == d.as_str()),
    }
}

/// The ports of [`PortSpec::AUTO`] that local sockets use, or that are `mapped`. Blocking.
pub(crate) fn auto_ports_in_use(mapped: Vec<u16>) -> NodeAnswer {
    match sockdiag::ports_in_use() {
        Ok(all) => {
            let ports: BTreeSet<u16> = all
                .into_iter()
                .chain(mapped)
                .filter(|p| PortSpec::AUTO.contains(p))
                .collect();
            NodeAnswer::Ports {
                ports: ports.into_iter().collect(),
            }
        }
        Err(e) => NodeAnswer::Failed { why: e.to_string() },
    }
}
