//! Reads what the kernel's tables say about a probe that has passed.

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
    step::{Entry, Listener, Place, Report, Way},
};

/// Completes a report that has its sightings. `balancer` says whether this node chooses the backend.
pub(super) fn read(agent: &Agent, session: &Session, probe: &Probe, balancer: bool, report: &mut Report) {
    // A table may know the probe under any of the addresses that it had on this node.
    let flows: BTreeSet<_> = report.requests.iter().map(|s| (s.packet.from, s.packet.to)).collect();
    let tables = Tables {
        agent,
        proto: probe.proto,
        flows: flows.into_iter().filter(|_| balancer).collect(),
        networks: &session.watch.networks,
    };
    report.encryption = agent.encryption().filter(|view| view.phase.sends_encrypted());
    let forwarding = match agent.datapath().chosen().datapath {
        Datapath::Ebpf => tables.ebpf(report),
        Datapath::Ipvs => tables.ipvs(report),
    };
    if let Err(e) = forwarding.and(listeners(agent, probe, report)) {
        report
            .problems
            .insert(0, format!("cannot read the kernel's tables: {e}"));
    }
    for (name, now) in agent.datapath().counters() {
        let before = session.counters.get(&name).copied().unwrap_or(0);
        if name.starts_with("drop_") && now > before {
            report.drops.insert(name, now - before);
        }
    }
}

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
        let (intent, table) = (self.agent.intent(), self.agent.endpoints());
        let Some(network) = intent.networks.values().find(|n| n.vni == vni) else {
            return BTreeSet::new();
        };
        let tapped = table
            .all()
            .iter()
            .filter(|(id, e)| e.vni == vni && report.tapped.contains(&Place::Task((*id).clone())));
        let tapped =
            tapped.flat_map(|(_, e)| [Some(network.v4(e.offset).into()), network.v6(e.offset).map(IpAddr::V6)]);
        let seen = report
            .requests
            .iter()
            .map(|s| s.packet.to.ip())
            .chain(report.backend.iter().map(|b| b.value));
        let inside = |address: &IpAddr| network.subnet_of(*address).is_some();
        seen.filter(inside).chain(tapped.flatten()).collect()
    }

    fn ebpf(&self, report: &mut Report) -> io::Result<()> {
        let maps = PinnedMaps(&self.agent.config.node.bpffs_dir);
        for vni in self.networks {
            for address in self.destinations(*vni, report) {
                if let Some(next) = maps.next_hop(vni.get(), address)? {
                    let map = if matches!(next, NextHop::Node(_)) {
                        "BPF map routes"
                    } else {
                        "BPF map ep_by_addr"
                    };
                    report.ways.insert(address, entry(mapped(next)?, map));
                }
            }
        }
        for vni in self.networks.iter().map(|vni| vni.get()).chain([0]) {
            for &(from, to) in &self.flows {
                if maps.has_service(vni, self.proto, to)? {
                    report.service = Some("BPF map services".to_owned());
                }
                if let Some((address, next)) = maps.backend_of(vni, self.proto, from, to)? {
                    report.backend = Some(entry(address, "flow in BPF map affinity"));
                    report.ways.insert(address, entry(mapped(next)?, "BPF map backends"));
                }
            }
        }
        Ok(())
    }

    fn ipvs(&self, report: &mut Report) -> io::Result<()> {
        for vni in self.networks {
            let sandbox = Namespace::of(self.agent, &Place::Sandbox(*vni)).map_err(io::Error::other)?;
            sandbox.run(|| self.sandbox(*vni, report))?;
        }
        Ok(())
    }

    fn sandbox(&self, vni: Vni, report: &mut Report) -> io::Result<()> {
        if !self.flows.is_empty()
            && let Some(backend) = ipvs::flows::backend_of(self.proto, &self.flows)?
        {
            report.service = Some(format!("IPVS in net-{vni}"));
            report.backend = Some(entry(backend.ip(), "flow in ip_vs_conn"));
        }
        let mut rtnl = Rtnl::open().map_err(io::Error::other)?;
        for address in self.destinations(vni, report) {
            let way = routed(&mut rtnl, vni, address).map_err(io::Error::other)?;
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

fn device(link: Link) -> Way {
    Way::Device {
        up: link.up && link.carrier,
        name: link.name,
    }
}

fn mapped(next: NextHop) -> io::Result<Way> {
    match next {
        NextHop::Node(vtep) => Ok(Way::Tunnel(vtep)),
        NextHop::Device(index) => {
            let link = Rtnl::open()
                .and_then(|mut rtnl| rtnl.link_by_index(index))
                .map_err(io::Error::other)?;
            Ok(link.map_or_else(
                || Way::Device {
                    name: format!("device {index}"),
                    up: false,
                },
                device,
            ))
        }
    }
}

/// Follows a sandbox's route, neighbour and forwarding entry.
fn routed(rtnl: &mut Rtnl, vni: Vni, to: IpAddr) -> Result<Option<Entry<Way>>, RtnlError> {
    let route = match rtnl.way_to(to) {
        Ok(route) if !route.local => route,
        Ok(_) | Err(RtnlError::NoRoute { .. }) => return Ok(None),
        Err(e) => return Err(e),
    };
    if names::network_of_tunnel(&route.link.name) != Some(vni) {
        return Ok(Some(entry(device(route.link), format!("route in net-{vni}"))));
    }
    let index = route.link.index;
    let mac = rtnl
        .neighbours()?
        .iter()
        .find(|n| n.index == index && Some(n.address) == route.via)
        .map(|n| n.mac);
    let fdb = rtnl.fdb()?.into_iter().find(|f| f.index == index && Some(f.mac) == mac);
    Ok(fdb.map(|fdb| {
        entry(
            Way::Tunnel(fdb.to),
            format!("route, neighbour and FDB of {}", route.link.name),
        )
    }))
}

fn listeners(agent: &Agent, probe: &Probe, report: &mut Report) -> io::Result<()> {
    let arrived = report
        .requests
        .iter()
        .filter(|s| !s.outgoing && matches!(s.place, Place::Task(_)));
    let mut places: Vec<_> = arrived.map(|s| (s.place.clone(), s.packet.to.port())).collect();
    let reconciled = agent.reconciled();
    let to = probe.to.ip();
    if to.is_loopback() || reconciled.addresses.contains(&to) || reconciled.floating.contains(&to) {
        places.push((Place::Host, probe.to.port()));
    }
    for (place, port) in places {
        let namespace = Namespace::of(agent, &place).map_err(io::Error::other)?;
        for holder in namespace.run(|| sockdiag::listening(probe.proto, port).map_err(io::Error::other))? {
            report.listeners.push(Listener {
                place: place.clone(),
                address: holder.at.ip().to_canonical(),
                text: holder.to_string(),
            });
        }
    }
    Ok(())
}
