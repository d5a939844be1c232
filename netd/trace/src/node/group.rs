//! Sends a probe to a *group*, a multicast or broadcast address, and finds out which tasks have joined that group.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use kernel::{bpf, rtnl::Rtnl};
use model::{ApiError, Code, EndpointId, row::Datapath};
use netd_agent::Agent;

use super::namespace::Namespace;
use crate::{
    packet::Probe,
    step::{GroupSource, Place, Report},
};

/// Opens a socket in the task that is connected to the group. A link-local group is reached through the endpoint's own
/// interface, and any other by the task's routes.
///
/// The inner error says why the task cannot reach the group through one of its networks.
pub(super) async fn connect(
    agent: &Agent,
    task: EndpointId,
    port: u16,
    mut to: SocketAddr,
) -> Result<Result<(UdpSocket, GroupSource), String>, ApiError> {
    let namespace = Namespace::of(agent, &Place::Task(task.clone()))?;
    let interface = agent
        .endpoints()
        .all()
        .get(&task)
        .map(|endpoint| endpoint.interface.clone());
    let open = move || {
        let mut any = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        if let SocketAddr::V6(to) = &mut to {
            any = Ipv6Addr::UNSPECIFIED.into();
            let link = Rtnl::open().and_then(|mut rtnl| rtnl.link(&interface.unwrap_or_default()));
            to.set_scope_id(link.map_err(io::Error::other)?.map_or(0, |link| link.index));
        }
        let socket = UdpSocket::bind((any, port))?;
        socket.set_broadcast(true)?;
        socket.connect(to)?;
        io::Result::Ok((socket.local_addr()?, socket))
    };
    let (from, socket) = match namespace.socket(move || Ok(open())).await? {
        Ok(opened) => opened,
        Err(e) => return Ok(Err(e.to_string())),
    };

    let Some(endpoint) = find_sender(agent, from.ip(), to.ip()) else {
        return Ok(Err(format!(
            "its routes choose the source {}, which is in no overlay network with that group",
            from.ip()
        )));
    };
    // Captured packets have no scope.
    let from = SocketAddr::new(from.ip(), from.port());
    Ok(Ok((socket, GroupSource { from, endpoint })))
}

/// The local endpoint with the address `source`, if `group` is a group in its network.
fn find_sender(agent: &Agent, source: IpAddr, group: IpAddr) -> Option<EndpointId> {
    let intent = agent.intent();
    agent.endpoints().all().iter().find_map(|(id, endpoint)| {
        let (_, network) = intent.network_by_vni(endpoint.vni)?;
        let link_local = overlay::names::link_local(netd_agent::endpoints::endpoint_mac(network, endpoint.offset));
        let is_source =
            network.offset_of(source) == Some(endpoint.offset) || (network.subnet6.is_some() && source == link_local);
        (is_source && overlay::multicast::is_group(group, network.subnets())).then(|| id.clone())
    })
}

/// Sends the probe. Refuses one that would not stay in an overlay network.
pub(super) async fn send_probe(agent: &Agent, task: EndpointId, probe: Probe) -> Result<Result<(), String>, ApiError> {
    let (socket, _) = connect(agent, task, probe.from.port(), probe.to)
        .await?
        .map_err(|why| {
            let message = format!("the task cannot send to {}: {why}", probe.to);
            ApiError::new(Code::Conflict, message, "repeat the command")
        })?;
    let payload = [&probe.tag.to_be_bytes()[..], b"netd trace\n"].concat();
    Ok(socket.send(&payload).map(drop).map_err(|e| e.to_string()))
}

/// How many packets each endpoint has lost to the rate limit. It is empty after a failure, so nobody is blamed.
pub(super) fn read_rate_drops(agent: &Agent) -> BTreeMap<Ipv4Addr, u64> {
    let drops = match agent.datapath().chosen().datapath {
        Datapath::Ebpf => bpf::multicast::read_rate_drops(&agent.config.node.bpffs_dir),
        Datapath::Ipvs => bpf::ipvs_flows::read_multicast_rate_drops(&agent.config.ipvs_pin_dir()),
    };
    drops.unwrap_or_default()
}

/// Lists the tasks at which the probe has arrived on an interface that has not joined the multicast group.
pub(super) fn find_non_members(agent: &Agent, group: IpAddr, report: &Report) -> Vec<Place> {
    let path = if group.is_ipv4() {
        "/proc/thread-self/net/igmp"
    } else {
        "/proc/thread-self/net/igmp6"
    };

    let mut places = Vec::new();
    for sighting in &report.requests {
        if matches!(sighting.place, Place::Task(_))
            && let Ok(namespace) = Namespace::of(agent, &sighting.place)
            && let Ok(table) = namespace.run(|| fs::read_to_string(path))
            && !has_joined(&table, &sighting.device, group)
        {
            places.push(sighting.place.clone());
        }
    }
    places
}

/// Searches /proc/net/igmp or igmp6. In the former, a device's groups follow its line, indented.
fn has_joined(table: &str, device: &str, group: IpAddr) -> bool {
    let wanted = match group {
        IpAddr::V4(group) => format!("{:08X}", u32::from_ne_bytes(group.octets())),
        IpAddr::V6(group) => format!("{:032x}", group.to_bits()),
    };

    let mut current_device = None;
    table.lines().any(|line| {
        if !line.starts_with('\t') {
            current_device = line.split_whitespace().nth(1).map(|name| name.trim_end_matches(':'));
        }
        current_device == Some(device) && line.split_whitespace().any(|word| word == wanted)
    })
}
