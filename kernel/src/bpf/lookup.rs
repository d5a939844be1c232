//! Looks up single entries in the pinned maps, with the keys that the programs use. Writes nothing.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    ops::Range,
    os::fd::{AsFd, OwnedFd},
    path::Path,
};

use ebpf_abi::{
    Addr, AffVal, BACKEND_ACTIVE, BACKEND_GONE, Backend, EpAddrKey, EpAddrVal, Flow, ROUTE_LOCAL, ROUTE_NODE, RouteKey,
    RouteVal, SvcKey, SvcVal,
    options::OptionKey,
    port_ranges::{PortBlock, routed_address},
};
use model::Proto;

use super::{object, sys};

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
            addr: addr(to.ip()),
            vni,
            port: 0,
            proto: 0,
        };
        let exact = SvcKey {
            port: to.port().to_be(),
            proto: proto.number().into(),
            ..any_port
        };
        let has = |key| self.get::<SvcKey, SvcVal>("services", key).map(|entry| entry.is_some());
        Ok(has(exact)? || has(any_port)? || has(self.widen(exact)?)?)
    }

    /// The key of the range or the `local` route that `key` lies in.
    fn widen(self, mut key: SvcKey) -> io::Result<SvcKey> {
        let option = |key| self.get::<OptionKey, u32>("options", key);
        let block = PortBlock::single(key.proto as u8, key.port);
        let v6 = !key.addr.is_v4();
        let mut handle = option(OptionKey::port_block(&key.addr, block))?;
        if handle.is_none() && option(OptionKey::local_route(v6, key.addr, 0))?.is_some() {
            key.addr = routed_address(v6);
            handle = option(OptionKey::port_block(&key.addr, block))?;
        }
        if let Some(handle) = handle {
            key.set_handle(handle);
        }
        Ok(key)
    }

    /// The backend that a flow's entry in `affinity` names.
    pub fn backend_of(
        self,
        vni: u32,
        proto: Proto,
        from: SocketAddr,
        to: SocketAddr,
    ) -> io::Result<Option<(IpAddr, NextHop)>> {
        let flow = Flow {
            saddr: addr(from.ip()),
            daddr: addr(to.ip()),
            sport: from.port().to_be(),
            dport: to.port().to_be(),
            net_proto: vni << 8 | u32::from(proto.number()),
        };
        let Some(entry) = self.get::<_, AffVal>("affinity", flow)? else {
            return Ok(None);
        };
        let backend = self.get::<_, Backend>("backends", entry.backend)?;
        let Some(backend) = backend.filter(|b| b.state != BACKEND_GONE) else {
            return Ok(None);
        };
        let address = if to.is_ipv4() {
            Addr::v4_word(backend.addr4)
        } else {
            backend.addr6
        };
        let next = match backend.vtep {
            0 => NextHop::Device(backend.ifindex),
            vtep => self.node(vtep)?,
        };
        Ok(Some((ip(address), next)))
    }

    /// The way to an endpoint's address, by `routes` and `ep_by_addr`.
    pub fn next_hop(self, vni: u32, to: IpAddr) -> io::Result<Option<NextHop>> {
        let addr = addr(to);
        let key = RouteKey {
            prefix_len: 32 + 128,
            vni_be: vni.to_be(),
            addr,
        };
        match self.get::<_, RouteVal>("routes", key)? {
            Some(route) if route.kind == ROUTE_NODE => self.node(route.vtep).map(Some),
            Some(route) if route.kind == ROUTE_LOCAL => {
                let endpoint = self.get::<_, EpAddrVal>("ep_by_addr", EpAddrKey { addr, vni })?;
                Ok(endpoint.map(|e| NextHop::Device(e.ifindex)))
            }
            _ => Ok(None),
        }
    }

    /// Those of these cells of `backends` that take new flows, each with its IPv4 address.
    pub fn active_backends(self, cells: Range<u32>) -> io::Result<Vec<(IpAddr, u32)>> {
        let map = self.open::<u32, Backend>("backends")?;
        let mut active = Vec::new();
        for cell in cells {
            match sys::lookup::<_, Backend>(map.as_fd(), &cell)? {
                Some(backend) if backend.state == BACKEND_ACTIVE => {
                    active.push((ip(Addr::v4_word(backend.addr4)), cell))
                }
                Some(_) => {}
                None => break,
            }
        }
        Ok(active)
    }

    fn node(self, vtep: u32) -> io::Result<NextHop> {
        // On an IPv6 underlay, `vtep` is a handle.
        let address = self.get("vtep_addrs", vtep)?.unwrap_or(Addr::v4_word(vtep));
        Ok(NextHop::Node(ip(address)))
    }

    fn get<K: sys::Plain, V: sys::Plain + Default>(self, name: &str, key: K) -> io::Result<Option<V>> {
        sys::lookup(self.open::<K, V>(name)?.as_fd(), &key)
    }

    fn open<K, V>(self, name: &str) -> io::Result<OwnedFd> {
        let map = sys::get(&object::map_pin(self.0, name))?;
        // The kernel copies as many bytes as the map says, and the pin may have been replaced.
        let shape = sys::shape(map.as_fd())?;
        if (shape.key as usize, shape.value as usize) != (size_of::<K>(), size_of::<V>()) {
            return Err(io::Error::other(format!("the map {name} has another layout")));
        }
        Ok(map)
    }
}

fn addr(ip: IpAddr) -> Addr {
    match ip {
        IpAddr::V4(ip) => Addr::v4(ip.octets()),
        IpAddr::V6(ip) => Addr::v6(ip.octets()),
    }
}

fn ip(addr: Addr) -> IpAddr {
    Ipv6Addr::from(addr.octets()).to_canonical()
}
