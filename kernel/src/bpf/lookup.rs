//! Looks up single entries in the pinned maps, with the keys that the programs use. Writes nothing.
//!
//! `netctl trace` uses this to explain what the eBPF data path does with a packet. `ebpf_abi` describes the maps.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    ops::Range,
    os::fd::{AsFd, OwnedFd},
    path::Path,
};

use ebpf_abi::{
    Addr, AffVal, BACKEND_GONE, Backend, EpAddrKey, EpAddrVal, Flow, ROUTE_LOCAL, ROUTE_NODE, RouteKey, RouteVal,
    SvcKey, SvcVal,
    options::OptionKey,
    port_ranges::{PortBlock, routed_address},
};
use model::Proto;

use super::{object, sys};

/// The prefix length of one address in `routes`: all bits of the VNI and of the address.
const HOST_PREFIX_LEN: u32 = 32 + 128;

/// Where the programs send a packet for an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHop {
    /// The data-path address of another node.
    Node(IpAddr),
    /// The index of a veth on this node.
    Device(u32),
}

/// The maps in a directory of the bpffs.
#[derive(Debug, Clone, Copy)]
pub struct PinnedMaps<'a>(pub &'a Path);

impl PinnedMaps<'_> {
    /// Whether `services` has an entry for this destination. Published ports have the network 0.
    pub fn has_service(self, vni: u32, proto: Proto, to: SocketAddr) -> io::Result<bool> {
        let any_port = SvcKey {
            addr: to_map_addr(to.ip()),
            vni,
            port: 0,
            proto: 0,
        };
        let exact = SvcKey {
            port: to.port().to_be(),
            proto: proto.number().into(),
            ..any_port
        };

        let has_entry = |key| self.get::<SvcKey, SvcVal>("services", key).map(|entry| entry.is_some());
        Ok(has_entry(exact)? || has_entry(any_port)? || has_entry(self.range_key(exact)?)?)
    }

    /// Returns the key of the port range or the `local` route that `key` lies in, or else `key` itself.
    fn range_key(self, mut key: SvcKey) -> io::Result<SvcKey> {
        let lookup_option = |key| self.get::<OptionKey, u32>("options", key);
        let block = PortBlock::single(key.proto as u8, key.port);
        let v6 = !key.addr.is_v4();

        let mut handle = lookup_option(OptionKey::port_block(&key.addr, block))?;
        if handle.is_none() && lookup_option(OptionKey::local_route(v6, key.addr, 0))?.is_some() {
            key.addr = routed_address(v6);
            handle = lookup_option(OptionKey::port_block(&key.addr, block))?;
        }
        if let Some(handle) = handle {
            key.set_handle(handle);
        }
        Ok(key)
    }

    /// Returns the address of a flow's backend and the next hop to it. `None` if the flow is unknown, or its
    /// backend is gone.
    pub fn backend_of(
        self,
        vni: u32,
        proto: Proto,
        from: SocketAddr,
        to: SocketAddr,
    ) -> io::Result<Option<(IpAddr, NextHop)>> {
        let flow = Flow {
            saddr: to_map_addr(from.ip()),
            daddr: to_map_addr(to.ip()),
            sport: from.port().to_be(),
            dport: to.port().to_be(),
            net_proto: vni << 8 | u32::from(proto.number()),
        };
        let Some(entry) = self.get::<_, AffVal>("affinity", flow)? else {
            return Ok(None);
        };
        let backend = self.get::<_, Backend>("backends", entry.backend)?;
        let Some(backend) = backend.filter(|backend| backend.state != BACKEND_GONE) else {
            return Ok(None);
        };

        let address = if to.is_ipv4() {
            Addr::v4_word(backend.addr4)
        } else {
            backend.addr6
        };
        // A local backend has no tunnel endpoint (VTEP).
        let next = match backend.vtep {
            0 => NextHop::Device(backend.ifindex),
            vtep => self.hop_to_node(vtep)?,
        };
        Ok(Some((to_ip_addr(address), next)))
    }

    /// Returns the next hop to an endpoint's address, or `None` if there is no route.
    pub fn next_hop(self, vni: u32, to: IpAddr) -> io::Result<Option<NextHop>> {
        let addr = to_map_addr(to);
        let key = RouteKey {
            prefix_len: HOST_PREFIX_LEN,
            vni_be: vni.to_be(),
            addr,
        };
        match self.get::<_, RouteVal>("routes", key)? {
            Some(route) if route.kind == ROUTE_NODE => self.hop_to_node(route.vtep).map(Some),
            Some(route) if route.kind == ROUTE_LOCAL => {
                let endpoint = self.get::<_, EpAddrVal>("ep_by_addr", EpAddrKey { addr, vni })?;
                Ok(endpoint.map(|endpoint| NextHop::Device(endpoint.ifindex)))
            }
            _ => Ok(None),
        }
    }

    /// Scans the indices `cells` of the `backends` array. Returns the IPv4 address and index of each backend
    /// that takes new flows.
    pub fn active_backends(self, cells: Range<u32>) -> io::Result<Vec<(IpAddr, u32)>> {
        let map = self.open::<u32, Backend>("backends")?;
        let mut active = Vec::new();
        for cell in cells {
            match sys::lookup::<_, Backend>(map.as_fd(), &cell)? {
                Some(backend) if backend.takes_new_flows() => {
                    active.push((to_ip_addr(Addr::v4_word(backend.addr4)), cell))
                }
                Some(_) => {}
                None => break,
            }
        }
        Ok(active)
    }

    fn hop_to_node(self, vtep: u32) -> io::Result<NextHop> {
        // On an IPv6 underlay, `vtep` is a handle.
        let address = self.get("vtep_addrs", vtep)?.unwrap_or(Addr::v4_word(vtep));
        Ok(NextHop::Node(to_ip_addr(address)))
    }

    fn get<K: sys::Plain, V: sys::Plain + Default>(self, name: &str, key: K) -> io::Result<Option<V>> {
        sys::lookup(self.open::<K, V>(name)?.as_fd(), &key)
    }

    fn open<K, V>(self, name: &str) -> io::Result<OwnedFd> {
        let map = sys::open_pin(&object::map_pin(self.0, name))?;
        // The kernel copies as many bytes as the map says, and the pin may have been replaced.
        let shape = sys::shape(map.as_fd())?;
        if (shape.key as usize, shape.value as usize) != (size_of::<K>(), size_of::<V>()) {
            return Err(io::Error::other(format!("the map {name} has another layout")));
        }
        Ok(map)
    }
}

fn to_map_addr(ip: IpAddr) -> Addr {
    match ip {
        IpAddr::V4(ip) => Addr::v4(ip.octets()),
        IpAddr::V6(ip) => Addr::v6(ip.octets()),
    }
}

fn to_ip_addr(addr: Addr) -> IpAddr {
    Ipv6Addr::from(addr.octets()).to_canonical()
}
