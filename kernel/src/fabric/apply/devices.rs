//! Builds the rtnetlink requests that create and change devices.
//!
//! Each function returns a *chain*: requests that go out in one system call, so that the death of netd
//! cannot leave a device half configured. A `create_*` function returns no requests for another kind of
//! step.

use std::os::fd::AsFd;

use ebpf_abi::underlay::ENCRYPTED_IFINDEX;
use overlay::{LinkUpdate, OverlayStep, TunnelKind};

use crate::{
    netlink::Request,
    netns::Netns,
    rtnl::request::{self, LinkChange, LinkRef, VethEnd},
};

/// A network's unencrypted tunnel has this ifindex, with the VNI in the low 24 bits. The high byte, ASCII "N",
/// puts it far above those that the kernel assigns.
const PLAIN_TUNNEL_BASE: u32 = 0x4e00_0000;
/// The same for a network's encrypted tunnel. The range's first index, without a VNI, is that of the eBPF data path's
/// device, which serves all networks.
const ENCRYPTED_TUNNEL_BASE: u32 = ENCRYPTED_IFINDEX;

/// The fixed ifindex of a network's VXLAN device on the IPVS data path.
pub fn tunnel_ifindex(kind: TunnelKind, vni: model::Vni) -> u32 {
    match kind {
        TunnelKind::Plain => PLAIN_TUNNEL_BASE | vni.get(),
        TunnelKind::Encrypted => ENCRYPTED_TUNNEL_BASE | vni.get(),
    }
}

/// Sets the alias that marks a device as netd's. The kernel ignores an alias when it creates a device, so
/// this request follows in the same chain.
pub(super) fn set_alias(name: &str, alias: &str) -> Request {
    request::change_link(
        &LinkRef::Name(name),
        &LinkChange {
            alias: Some(alias),
            ..LinkChange::default()
        },
    )
}

/// Creates a veth whose peer is in `netns`.
pub(super) fn create_veth(step: &OverlayStep, netns: &Netns) -> Vec<Request> {
    let OverlayStep::CreateVeth {
        name,
        mac,
        mtu,
        alias,
        peer,
        peer_mac,
        ..
    } = step
    else {
        return Vec::new();
    };

    let near = VethEnd {
        name,
        mac: Some(*mac),
        mtu: Some(*mtu),
        netns: None,
    };
    let far = VethEnd {
        name: peer,
        mac: Some(*peer_mac),
        mtu: Some(*mtu),
        netns: Some(netns.as_fd()),
    };
    vec![request::create_veth(&near, &far), set_alias(name, alias)]
}

/// Creates the device in the underlay's namespace and moves it, in one chain that a kill cannot split. A reserved
/// ifindex keeps the later requests from hitting a foreign device if creation fails.
pub(super) fn create_tunnel(step: &OverlayStep, netns: &Netns) -> Vec<Request> {
    let OverlayStep::CreateTunnel {
        socket_in,
        name,
        tunnel,
        mac,
        mtu,
        alias,
        ..
    } = step
    else {
        return Vec::new();
    };

    // Only an encrypted tunnel has its socket outside the host's namespace, in that of WireGuard.
    let kind = if socket_in.is_some() {
        TunnelKind::Encrypted
    } else {
        TunnelKind::Plain
    };
    let index = tunnel_ifindex(kind, tunnel.vni);
    let change = LinkChange {
        mtu: Some(*mtu),
        alias: Some(alias),
        ..LinkChange::default()
    };
    vec![
        request::create_vxlan_at(index, name, tunnel.vni.get(), tunnel.port, tunnel.local, *mac),
        request::change_link(&LinkRef::Index(index), &change),
        request::check_vxlan_senders(&LinkRef::Index(index)),
        request::move_link(&LinkRef::Index(index), netns.as_fd()),
    ]
}

/// Creates the eBPF data path's VXLAN device in the WireGuard namespace, and moves it to `host`. It keeps
/// its fixed ifindex, by which the programs know it.
pub(super) fn create_encrypted_vxlan(step: &OverlayStep, host: &Netns) -> Vec<Request> {
    let OverlayStep::CreateVxlan {
        name,
        port,
        mac,
        mtu,
        alias,
        ..
    } = step
    else {
        return Vec::new();
    };
    vec![
        request::at_index(
            ENCRYPTED_IFINDEX,
            request::create_external_vxlan(name, *port, *mac, *mtu),
        ),
        set_alias(name, alias),
        request::move_link(&LinkRef::Index(ENCRYPTED_IFINDEX), host.as_fd()),
    ]
}

/// Applies `change` to the device `name`.
///
/// Bringing the device up is a separate request, because the rest must be right first. The kernel applies attributes in
/// its own order and stops at the first error.
pub(super) fn update_link(name: &str, change: &LinkUpdate) -> Vec<Request> {
    let link = LinkRef::Name(name);
    let settings = LinkChange {
        mtu: change.mtu,
        mac: change.mac,
        alias: change.alias.as_deref(),
        generates_addresses: change.no_generated_addresses.then_some(false),
        group: change
            .is_grouped
            .map(|is_grouped| if is_grouped { overlay::names::DEVICE_GROUP } else { 0 }),
        ..LinkChange::default()
    };
    let up = LinkChange {
        up: Some(true),
        ..LinkChange::default()
    };

    let mut requests = Vec::new();
    if settings != LinkChange::default() {
        requests.push(request::change_link(&link, &settings));
    }
    if change.check_senders {
        requests.push(request::check_vxlan_senders(&link));
    }
    if change.up {
        requests.push(request::change_link(&link, &up));
    }
    requests
}
