//! Describes how the VXLAN tunnel between nodes is protected.
//!
//! netd either encrypts it with its own WireGuard device, or confines it to a device that the user names, such as
//! a VPN's. Encryption is switched in phases, so a node can have plain and encrypted VXLAN devices at once.
//!
//! # Why no plain packet can escape
//!
//! A device's UDP socket stays in the namespace in which the device was created. netd uses that twice:
//!
//! | device | created in | lives in |
//! |---|---|---|
//! | WireGuard's `nw0` | the host | the namespace `/run/netd/tunnel`, which has no other way out |
//! | VXLAN's `nxe0` (eBPF) | that namespace | the host |
//! | VXLAN's `nxe<vni>` (IPVS) | that namespace | the network's sandbox |
//!
//! So VXLAN can leave only by `nw0`, and in the phase `on` the host has no socket for plain VXLAN. That depends on no
//! rule or mark, and gives the other nodes no path to the host's ports. A node's address inside WireGuard is 10.0.0.0
//! plus its id. Each peer is allowed that one address, so tasks never change WireGuard's configuration.
//!
//! The outer end of each task's veth gets another MAC than the task's gateway. If netd's program or filters are
//! missing, the kernel therefore drops the task's frames instead of routing them.
//!
//! The eBPF programs give up their direct tunnel (`CFG_DIRECT`), which would use the host's routes and devices. They
//! recognise `nxe0` by its fixed ifindex. Their maps name the nodes as before, so flows survive a switch.
//!
//! Encryption holds for the whole cluster. A choice for each network would keep two tunnels in use for ever, and the
//! replies of published ports cross networks.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use model::{Mac, NodeId, Vni, encryption::EncryptionPhase};

use crate::names;

/// The settings that protect this node's tunnel. The default is no protection.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Protection {
    /// How far the switch between the plain and the encrypted tunnel has come.
    pub phase: EncryptionPhase,
    /// The namespace whose only way out is WireGuard.
    pub namespace: PathBuf,
    /// Largest packet of a task in bytes, while the encrypted tunnel exists.
    pub mtu: Option<u16>,
    /// The only device of the host by which plain tunnel packets may leave and arrive.
    pub device: Option<String>,
    /// The state of `device` if it is a VPN's. `None` for a network card or the like, whose routes may need gateways.
    pub vpn: Option<VpnState>,
    /// Another program filters that device's ingress, and may keep packets from a filter of netd's.
    pub vpn_has_foreign_filters: bool,
    /// Node addresses that do not identify exactly one peer of the encrypted tunnel.
    pub ambiguous: BTreeSet<IpAddr>,
    /// The packets of WireGuard that skip connection tracking and netd's other rules on the host.
    pub untracked: Option<UntrackedWireguard>,
    /// WireGuard's UDP port, while this node has the device.
    pub wireguard_port: Option<u16>,
}

/// Selects WireGuard's packets from and to this node's data-path address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UntrackedWireguard {
    /// Their source and destination port. The packets of a peer whose NAT changes the port stay tracked. So do the
    /// replies to a masqueraded flow that happens to have this source port.
    pub port: u16,
    /// If set, only datagrams of this length, with the UDP header.
    pub only_udp_length: Option<u16>,
}

/// The state of a VPN's device. A missing device counts as one that is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VpnState {
    Up,
    Down,
}

/// One of the two sets of VXLAN devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelKind {
    /// Their sockets are the host's.
    Plain,
    /// Their sockets are in [`Protection::namespace`].
    Encrypted,
}

impl Protection {
    /// Whether packets between tasks must stay off the host's other routes.
    pub(crate) fn is_wanted(&self) -> bool {
        self.phase.receives_encrypted() || self.device.is_some()
    }

    /// The VPN device on which the IPVS data path tags ("stamps") arriving packets, so that it can drop plain
    /// tunnel packets from elsewhere. `None` if that check is unnecessary or unreliable.
    pub fn stamping_device(&self) -> Option<&str> {
        if self.vpn.is_none() || self.vpn_has_foreign_filters || self.phase == EncryptionPhase::On {
            return None;
        }
        self.device.as_deref()
    }

    /// Whether packets for `vxlan_port` on the host are WireGuard's. The guards of the plain tunnel must then leave them
    /// alone: they may come from behind NAT or by any device, and a firewall may need them tracked.
    pub fn gives_port_to_wireguard(&self, vxlan_port: u16) -> bool {
        self.phase == EncryptionPhase::On && self.wireguard_port == Some(vxlan_port)
    }

    /// The kinds of VXLAN devices that exist and accept packets in the current phase.
    pub fn receiving(&self) -> &'static [TunnelKind] {
        match self.phase {
            EncryptionPhase::Off | EncryptionPhase::Prepare => &[TunnelKind::Plain],
            EncryptionPhase::Receive | EncryptionPhase::Send => &[TunnelKind::Plain, TunnelKind::Encrypted],
            EncryptionPhase::On => &[TunnelKind::Encrypted],
        }
    }

    /// The kind of VXLAN device that sends in the current phase.
    pub fn sending(&self) -> TunnelKind {
        TunnelKind::sending_in(self.phase)
    }
}

impl TunnelKind {
    /// The kind of VXLAN device that sends in `phase`.
    pub fn sending_in(phase: EncryptionPhase) -> TunnelKind {
        if phase.sends_encrypted() {
            TunnelKind::Encrypted
        } else {
            TunnelKind::Plain
        }
    }

    /// The device of the eBPF data path.
    pub fn node_device(self) -> &'static str {
        match self {
            TunnelKind::Plain => names::VXLAN,
            TunnelKind::Encrypted => names::ENCRYPTED_VXLAN,
        }
    }

    /// A network's device on the IPVS data path.
    pub fn network_device(self, vni: Vni) -> String {
        match self {
            TunnelKind::Plain => names::tunnel(vni),
            TunnelKind::Encrypted => names::encrypted_tunnel(vni),
        }
    }

    /// The kind of a VXLAN device of either data path.
    pub fn of_device(name: &str) -> Option<TunnelKind> {
        let vni = names::network_of_tunnel(name);
        let has_name =
            |kind: &TunnelKind| kind.node_device() == name || vni.is_some_and(|vni| kind.network_device(vni) == name);
        [TunnelKind::Plain, TunnelKind::Encrypted].into_iter().find(has_name)
    }
}

/// A node's address inside WireGuard. No host sees it, so it collides with nothing.
pub fn inner_address(node: NodeId) -> Ipv4Addr {
    ebpf_abi::underlay::inner_address(node.0 as u32).into()
}

/// Like [`inner_address`], but from a node's MAC, which ends with its id.
pub(crate) fn inner_address_of(Mac([_, _, id @ ..]): Mac) -> Ipv4Addr {
    inner_address(NodeId(u32::from_be_bytes(id).into()))
}
