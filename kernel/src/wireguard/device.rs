//! Creates, repairs and removes the WireGuard device and the namespace that holds it.
//!
//! The device is created in the host's namespace, where its UDP socket stays, and then moved. So whatever
//! is sent inside the tunnel namespace can only leave encrypted. An alias marks both as netd's.

use std::{io, net::Ipv4Addr, os::fd::AsFd, path::Path};

use ipnet::{IpNet, Ipv4Net};
use nix::errno::Errno;
use overlay::{
    FIRST_PRIORITY,
    names::{WIREGUARD, WIREGUARD_ALIAS},
    wireguard::{ObservedWireguard, WantedWireguard, WireguardStep, plan},
};

use super::{echo::EchoSocket, error::WireguardError, genl::Genl, sender_filter, uapi};
use crate::{
    netlink::{NetlinkError, Request},
    netns::{self, Netns, NetnsId},
    offload::{self, Offload},
    rtnl::{
        Address, Link, PROTOCOL, Route, RouteKind, Rtnl, RtnlError, TABLE_MAIN,
        request::{self, LinkChange, LinkRef},
        tc,
    },
    sysctl,
};

const DEVICE: LinkRef<'static> = LinkRef::Name(WIREGUARD);

/// Fails if this host cannot encrypt. Loads the module if the host allows that.
pub fn check_available() -> Result<(), WireguardError> {
    if uapi::is_listening() {
        return Ok(());
    }
    Genl::open().map(drop)
}

fn is_ours(link: &Link) -> bool {
    link.alias.as_deref() == Some(WIREGUARD_ALIAS)
}

/// Whether the device belongs to wireguard-go instead of the kernel's driver.
fn is_userspace(link: &Link) -> bool {
    link.kind.as_deref() == Some("tun")
}

fn set_alias(alias: &str) -> Request {
    request::change_link(
        &DEVICE,
        &LinkChange {
            alias: Some(alias),
            ..LinkChange::default()
        },
    )
}

fn explain_port_conflict(error: NetlinkError, port: u16) -> WireguardError {
    if error.is(Errno::EADDRINUSE) {
        WireguardError::PortHeld(port)
    } else {
        error.into()
    }
}

/// The namespace of the WireGuard device.
pub struct TunnelNamespace {
    netns: Netns,
    rtnl: Rtnl,
    /// How many changes have been made through this handle.
    pub writes: u64,
}

impl TunnelNamespace {
    /// Opens the namespace at `path`, and creates it if it is missing. Fails if it is not netd's.
    pub fn open(path: &Path) -> Result<TunnelNamespace, WireguardError> {
        let mut writes = 0;
        let netns = match Netns::open(path) {
            Err(e) if e.is_absent() => {
                writes += 1;
                netns::create_marked(path, WIREGUARD_ALIAS)?
            }
            other => other?,
        };

        let mut rtnl = netns.rtnl()?;
        if !rtnl.link("lo")?.as_ref().is_some_and(is_ours) {
            return Err(WireguardError::Foreign(format!("the namespace {}", path.display())));
        }
        Ok(TunnelNamespace { netns, rtnl, writes })
    }

    pub fn id(&self) -> NetnsId {
        self.netns.id()
    }

    /// Opens a socket that pings peers through the tunnel. It keeps the namespace alive.
    pub fn echo_socket(&self) -> Result<EchoSocket, WireguardError> {
        netns::run_in(&self.netns, EchoSocket::open)?.map_err(WireguardError::Probe)
    }

    /// Returns the device, and creates it if it is missing. Its UDP socket stays in the calling thread's
    /// namespace.
    pub fn ensure_device(&mut self) -> Result<Link, WireguardError> {
        if let Some(link) = self.rtnl.link(WIREGUARD)? {
            return Ok(link);
        }

        let mut host = Rtnl::open()?;
        let mut chain = match host.link(WIREGUARD)? {
            None => vec![request::create_wireguard(WIREGUARD)],
            // Adopt a device that was never moved, or one that wireguard-go has created.
            Some(link) if is_ours(&link) || (is_userspace(&link) && uapi::is_listening()) => Vec::new(),
            Some(_) => return Err(WireguardError::Foreign(format!("the device {WIREGUARD}"))),
        };
        chain.extend([
            set_alias(WIREGUARD_ALIAS),
            request::move_link(&DEVICE, self.netns.as_fd()),
        ]);
        match host.execute_all(&chain) {
            Err(e) if e.is(Errno::EOPNOTSUPP) => return Err(WireguardError::Missing),
            result => result?,
        }

        self.writes += 1;
        Ok(self
            .rtnl
            .link(WIREGUARD)?
            .ok_or_else(|| RtnlError::NoLink(WIREGUARD.to_owned()))?)
    }

    /// Reads the device's key, port and peers.
    pub fn observe(&self, device: &Link) -> Result<ObservedWireguard, WireguardError> {
        if is_userspace(device) {
            return uapi::observe().map_err(WireguardError::Userspace);
        }
        Ok(netns::run_in(&self.netns, Genl::open)??.observe()?)
    }

    /// Changes the device's key, port and peers. `port` is the wanted one, and appears only in errors.
    pub fn apply(&mut self, device: &Link, steps: &[WireguardStep], port: u16) -> Result<(), WireguardError> {
        if steps.is_empty() {
            return Ok(());
        }
        if is_userspace(device) {
            uapi::apply(steps).map_err(|e| match e.kind() {
                io::ErrorKind::AddrInUse => WireguardError::PortHeld(port),
                _ => WireguardError::Userspace(e),
            })?;
        } else {
            netns::run_in(&self.netns, Genl::open)??
                .apply(steps)
                .map_err(|e| explain_port_conflict(e, port))?;
        }
        self.writes += steps.len() as u64;
        Ok(())
    }

    /// Gives the device its filter, MTU, address and route. It stays down unless it has the filter.
    pub fn bring_up(&mut self, device: &Link, address: Ipv4Addr, mtu: u32, port: u16) -> Result<(), WireguardError> {
        let index = device.index;
        let mut requests = Vec::new();
        if !self.rtnl.has_clsact(index)? {
            requests.push(tc::add_clsact(index));
        }
        if !self.rtnl.has_classic_program(index, sender_filter::CODE)? {
            requests.push(tc::set_classic_program(index, FIRST_PRIORITY, sender_filter::CODE));
        }
        if !device.up || device.mtu != mtu {
            let change = LinkChange {
                up: Some(true),
                mtu: Some(mtu),
                ..LinkChange::default()
            };
            requests.push(request::change_link(&DEVICE, &change));
        }

        requests.extend(self.address_requests(index, address)?);

        let route = default_route(index);
        let routes = self.rtnl.routes()?;
        if !routes
            .iter()
            .any(|existing| existing.to == route.to && existing.index == index)
        {
            requests.push(request::replace_route(&route));
        }

        // Within one batch the kernel goes on after a refusal, and would bring the device up without its filter.
        for request in requests {
            self.rtnl
                .execute_all(&[request])
                .map_err(|e| explain_port_conflict(e, port))?;
            self.writes += 1;
        }

        if !is_userspace(device) {
            self.disable_offloads()?;
        }
        self.skip_needless_lookups()
    }

    /// Switches off two lookups that the kernel would make for each decrypted packet.
    fn skip_needless_lookups(&mut self) -> Result<(), WireguardError> {
        let keys = [
            // It finds connected sockets early, and VXLAN's socket is not connected.
            "net/ipv4/ip_early_demux".to_owned(),
            // A new namespace inherits this check of sources from the host. Here all routes lead to the device, so it
            // refuses nothing. WireGuard itself admits only one source from each peer.
            "net/ipv4/conf/all/rp_filter".to_owned(),
            format!("net/ipv4/conf/{WIREGUARD}/rp_filter"),
        ];
        for result in netns::run_in(&self.netns, || keys.each_ref().map(|key| sysctl::set(key, "0")))? {
            match result {
                Ok(was_on) => self.writes += u64::from(was_on),
                // The tunnel works either way.
                Err(e) => tracing::debug!("cannot tune the namespace of {WIREGUARD}: {e}"),
            }
        }
        Ok(())
    }

    /// Makes the kernel copy and checksum each segment of a VXLAN packet in one go, before WireGuard gets it.
    ///
    /// WireGuard claims both offloads, but needs a linear buffer with a complete checksum for its cipher. It would
    /// make that in two further walks over each segment, which costs a stream 3 % of its instructions.
    fn disable_offloads(&mut self) -> Result<(), WireguardError> {
        let offloads = [Offload::ScatterGather, Offload::TransmitChecksum];
        let results = netns::run_in(&self.netns, || {
            offloads.map(|offload| offload::disable(WIREGUARD, offload))
        })?;
        for (offload, result) in offloads.into_iter().zip(results) {
            match result {
                Ok(was_on) => self.writes += u64::from(was_on),
                // The tunnel works either way.
                Err(e) => tracing::debug!("cannot switch off {offload:?} on {WIREGUARD}: {e}"),
            }
        }
        Ok(())
    }

    /// Returns the requests that make `address` the only IPv4 address of the device `index`.
    fn address_requests(&mut self, index: u32, address: Ipv4Addr) -> Result<Vec<Request>, RtnlError> {
        let own = Address {
            index,
            net: IpNet::V4(address.into()),
            no_prefix_route: true,
            tentative: false,
        };
        let mut addresses = self.rtnl.addresses()?;
        addresses.retain(|existing| existing.index == index && existing.net.addr().is_ipv4());

        let mut requests = Vec::new();
        if !addresses.iter().any(|existing| existing.net == own.net) {
            requests.push(request::add_address(&own));
        }
        // The address derives from the node's id, which was another one in an earlier membership.
        requests.extend(
            addresses
                .iter()
                .filter(|existing| existing.net != own.net)
                .map(request::delete_address),
        );
        Ok(requests)
    }
}

fn default_route(index: u32) -> Route {
    Route {
        kind: RouteKind::Unicast,
        table: TABLE_MAIN,
        to: IpNet::V4(Ipv4Net::default()),
        via: None,
        index,
        source: None,
        onlink: false,
        protocol: PROTOCOL,
        metric: 0,
        mtu: None,
    }
}

/// Removes the namespace and its device, and returns the number of writes. The device of wireguard-go returns to the
/// calling thread's namespace, without keys.
pub fn remove(path: &Path) -> Result<u64, WireguardError> {
    if !path.is_file() {
        return Ok(0);
    }
    let mut namespace = match TunnelNamespace::open(path) {
        // Another program's namespace holds nothing of netd's.
        Err(WireguardError::Foreign(_)) => return Ok(0),
        other => other?,
    };

    match namespace.rtnl.link(WIREGUARD)? {
        Some(device) if is_userspace(&device) => {
            let steps = plan(&WantedWireguard::default(), &namespace.observe(&device)?);
            namespace.apply(&device, &steps, 0)?;
            let host = Netns::current()?;
            namespace
                .rtnl
                .execute_all(&[set_alias(""), request::move_link(&DEVICE, host.as_fd())])?;
        }
        // The kernel destroys an unmounted namespace only later, and its device would keep the UDP port until then.
        Some(_) => namespace.rtnl.execute_all(&[request::delete_link(&DEVICE)])?,
        None => {}
    }

    netns::remove(path)?;
    Ok(namespace.writes + 1)
}
