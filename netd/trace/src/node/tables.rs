//! Reads what the kernel's tables say about a probe that has passed.
//!
//! Captured packets show where the probe went. The tables add why: the service that matched, the backend that was
//! chosen, the route to it, and the sockets that listen on its port.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
};

use kernel::{
    bpf::lookup::{NextHop, PinnedMaps},
    ipvs,
    rtnl::{Link, Rtnl, RtnlError},
    sockdiag,
};
use model::{Proto, Vni, row::Datapath};
use netd_agent::Agent;
use overlay::names;

use super::{namespace::Namespace, session::Session};
use crate::{
    packet::Probe,
    step::{Entry, Forwarding, Listener, Place, Report},
};

/// The VNI under which the eBPF maps hold published ports.
const HOST_VNI: u32 = 0;

/// Completes a report that has its captured packets. `is_balancer` says whether this node chooses the backend.
pub(super) fn read(agent: &Agent, session: &Session, probe: &Probe, is_balancer: bool, report: &mut Report) {
    // A table may know the probe under any of the addresses that it had on this node. If its client port was
    // moved, IPVS has the source of a later sighting and the destination of an earlier one.
    let flows: BTreeSet<_> = report
        .requests
        .iter()
        .flat_map(|source| {
            report
                .requests
                .iter()
                .map(|destination| (source.packet.from, destination.packet.to))
        })
        .collect();
    let tables = Tables {
        agent,
        proto: probe.proto,
        flows: if is_balancer {
            flows.into_iter().collect()
        } else {
            Vec::new()
        },
        networks: &session.watch.networks,
    };
    report.encryption = agent.encryption().filter(|view| view.phase.sends_encrypted());

    let forwarding = match agent.datapath().chosen().datapath {
        Datapath::Ebpf => tables.read_ebpf(report),
        Datapath::Ipvs => tables.read_ipvs(report),
    };
    if let Err(e) = forwarding.and(read_listeners(agent, probe, report)) {
        report.tables_unread = true;
        report
            .problems
            .insert(0, format!("cannot read the kernel's tables: {}", kernel::explain(&e)));
    }

    for (name, now) in agent.datapath().counters() {
        let before = session.counters.get(&name).copied().unwrap_or(0);
        let counts_losses = name.starts_with("drop_") || name == "refused_without_way_out";
        if counts_losses && now > before {
            report.drops.insert(name, now - before);
        }
    }
    for (sender, now) in super::group::read_rate_drops(agent) {
        let before = session.rate_drops.get(&sender).copied().unwrap_or(0);
        if now > before {
            report.rate_limited.insert(sender.into(), now - before);
        }
    }
}

/// The keys to look up in the data path's tables.
struct Tables<'a> {
    agent: &'a Agent,
    proto: Proto,
    /// Source and destination of the flow entries to find.
    flows: Vec<(SocketAddr, SocketAddr)>,
    networks: &'a BTreeSet<Vni>,
}

impl Tables<'_> {
    /// The addresses in a network that the probe may have been sent to.
    fn destinations(&self, vni: Vni, report: &Report) -> BTreeSet<IpAddr> {
        let intent = self.agent.intent();
        let table = self.agent.endpoints();
        let Some(network) = intent.networks.values().find(|network| network.vni == vni) else {
            return BTreeSet::new();
        };

        let tapped = table
            .all()
            .iter()
            .filter(|(id, endpoint)| endpoint.vni == vni && report.tapped.contains(&Place::Task((*id).clone())));
        let tapped = tapped.flat_map(|(_, endpoint)| {
            [
                Some(network.v4(endpoint.offset).into()),
                network.v6(endpoint.offset).map(IpAddr::V6),
            ]
        });
        let observed = report
            .requests
            .iter()
            .map(|sighting| sighting.packet.to.ip())
            .chain(report.backend.iter().map(|backend| backend.value));
        let inside = |address: &IpAddr| network.subnet_of(*address).is_some();
        observed.filter(inside).chain(tapped.flatten()).collect()
    }

    fn read_ebpf(&self, report: &mut Report) -> io::Result<()> {
        let maps = PinnedMaps(&self.agent.config.node.bpffs_dir);
        for vni in self.networks {
            for address in self.destinations(*vni, report) {
                if let Some(next) = maps.next_hop(vni.get(), address)? {
                    let map = if matches!(next, NextHop::Node(_)) {
                        "BPF map routes"
                    } else {
                        "BPF map ep_by_addr"
                    };
                    report.ways.insert(address, entry(resolve_next_hop(next)?, map));
                }
            }
        }

        for vni in self.networks.iter().map(|vni| vni.get()).chain([HOST_VNI]) {
            for &(from, to) in &self.flows {
                if maps.has_service(vni, self.proto, to)? {
                    report.service = Some("BPF map services".to_owned());
                }
                if let Some((address, next)) = maps.backend_of(vni, self.proto, from, to)? {
                    report.backend = Some(entry(address, "flow in BPF map affinity"));
                    report
                        .ways
                        .insert(address, entry(resolve_next_hop(next)?, "BPF map backends"));
                }
            }
        }
        Ok(())
    }

    fn read_ipvs(&self, report: &mut Report) -> io::Result<()> {
        for vni in self.networks {
            let sandbox = Namespace::of(self.agent, &Place::Sandbox(*vni)).map_err(io::Error::other)?;
            sandbox.run(|| self.read_sandbox(*vni, report))?;
        }
        Ok(())
    }

    /// Reads the IPVS flows and the routes of a network. Must run in that network's namespace, its sandbox.
    fn read_sandbox(&self, vni: Vni, report: &mut Report) -> io::Result<()> {
        if !self.flows.is_empty()
            && let Some(backend) = ipvs::flows::backend_of(self.proto, &self.flows)?
        {
            report.service = Some(format!("IPVS in net-{vni}"));
            report.backend = Some(entry(backend.ip(), "flow in ip_vs_conn"));
        }

        let mut rtnl = Rtnl::open().map_err(io::Error::other)?;
        for address in self.destinations(vni, report) {
            let way = follow_route(&mut rtnl, vni, address).map_err(io::Error::other)?;
            report.ways.extend(way.map(|way| (address, way)));
        }
        Ok(())
    }
}

fn entry<T>(value: T, table: impl Into<String>) -> Entry<T> {
    Entry {
        value,
        table: table.into(),
    }
}

fn device_forwarding(link: Link) -> Forwarding {
    Forwarding::Device {
        up: link.up && link.carrier,
        name: link.name,
    }
}

/// Describes a next hop from the eBPF maps. A device that no longer exists counts as down.
fn resolve_next_hop(next: NextHop) -> io::Result<Forwarding> {
    match next {
        NextHop::Node(vtep) => Ok(Forwarding::Tunnel(vtep)),
        NextHop::Device(index) => {
            let link = Rtnl::open()
                .and_then(|mut rtnl| rtnl.link_by_index(index))
                .map_err(io::Error::other)?;
            Ok(match link {
                Some(link) => device_forwarding(link),
                None => Forwarding::Device {
                    name: format!("device {index}"),
                    up: false,
                },
            })
        }
    }
}

/// Follows a sandbox's route, neighbour and forwarding entry.
fn follow_route(rtnl: &mut Rtnl, vni: Vni, to: IpAddr) -> Result<Option<Entry<Forwarding>>, RtnlError> {
    let route = match rtnl.route_to(to) {
        Ok(route) if !route.local => route,
        Ok(_) | Err(RtnlError::NoRoute { .. }) => return Ok(None),
        Err(e) => return Err(e),
    };
    if names::network_of_tunnel(&route.link.name) != Some(vni) {
        return Ok(Some(entry(
            device_forwarding(route.link),
            format!("route in net-{vni}"),
        )));
    }

    let index = route.link.index;
    let mac = rtnl
        .neighbours()?
        .iter()
        .find(|neighbour| neighbour.index == index && Some(neighbour.address) == route.via)
        .map(|neighbour| neighbour.mac);
    let fdb = rtnl
        .fdb()?
        .into_iter()
        .find(|entry| entry.index == index && Some(entry.mac) == mac);
    Ok(fdb.map(|fdb| {
        entry(
            Forwarding::Tunnel(fdb.to),
            format!("route, neighbour and FDB of {}", route.link.name),
        )
    }))
}

/// Adds the sockets on the probe's port, in each task that it has reached and on the host if it addresses that.
fn read_listeners(agent: &Agent, probe: &Probe, report: &mut Report) -> io::Result<()> {
    let arrived = report
        .requests
        .iter()
        .filter(|sighting| !sighting.outgoing && matches!(sighting.place, Place::Task(_)));
    let mut places: Vec<_> = arrived
        .map(|sighting| (sighting.place.clone(), sighting.packet.to.port()))
        .collect();
    let reconciled = agent.reconciled();
    let to = probe.to.ip();
    let has_local_route = Rtnl::open()
        .and_then(|mut rtnl| rtnl.route_to(to))
        .is_ok_and(|route| route.local);
    if has_local_route || reconciled.addresses.contains(&to) || reconciled.floating.contains(&to) {
        places.push((Place::Host, probe.to.port()));
    }

    for (place, port) in places {
        let namespace = Namespace::of(agent, &place).map_err(io::Error::other)?;
        for holder in
            namespace.run(|| sockdiag::find_listening_processes(probe.proto, port).map_err(io::Error::other))?
        {
            report.listeners.push(Listener {
                place: place.clone(),
                address: holder.at.ip().to_canonical(),
                text: holder.to_string(),
            });
        }
    }
    Ok(())
}
