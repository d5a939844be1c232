//! tc filters that check tunnel senders and return replies to the ingress node.
//!
//! They run in a network's *sandbox*, its namespace on this node. A *member* is another node, and its *blocks* are
//! its parts of the network's subnet. The *ingress node* is the one at which a flow entered the cluster.
//!
//! At the VXLAN device's ingress, in this order:
//!
//! 1. Pass a member's frame whose source is in that member's blocks.
//! 2. Drop any other frame with a source in the network.
//! 3. Give a member's other frames, which are external traffic, that member's mark.
//! 4. Drop the rest: the sender is not a member.
//!
//! At its egress, a member's mark selects that member's MAC, and all marks are cleared. Each step is one lookup however
//! many members exist, or two with single addresses.
//!
//! At a task's veth, the flow program (`ebpf/prog/ipvs`) records the ingress node of each flow from outside, and
//! marks the replies. With a member's mark they are redirected to the VXLAN device. Routing them would expose them
//! to IPVS, which cannot tell apart equal 4-tuples that entered through different nodes.
//!
//! Ahead of all that, the program's shortcut carries the common packets of these flows between both devices.
//!
//! A forged source gets no mark and meets the source check. Hairpin traffic goes to the host, whose conntrack gives it
//! another source.

use ebpf_abi::ipvs::role;
use ipnet::IpNet;
use model::{Mac, Vni};

use super::marks;
use crate::{
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode},
    protection::{Protection, TunnelKind},
    tc_filter::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, Match},
};

/// Two adjacent priorities. All filters of one priority must match the same protocol, so each family has its own.
#[derive(Clone, Copy)]
struct PriorityPair(u16);

impl PriorityPair {
    fn for_family_of(self, net: IpNet) -> u16 {
        if net.addr().is_ipv4() { self.0 } else { self.0 + 1 }
    }
}

// Priorities at a VXLAN device.
const MEMBER_SOURCE: PriorityPair = PriorityPair(FIRST_PRIORITY + 1);
const FORGED_SOURCE: PriorityPair = PriorityPair(FIRST_PRIORITY + 3);
const TO_MEMBER: u16 = FIRST_PRIORITY + 5;
const CLEAR_SERVICE_MARK: u16 = FIRST_PRIORITY + 6;
const MARK_EXTERNAL: u16 = FIRST_PRIORITY + 8;
const DROP_REST: u16 = FIRST_PRIORITY + 9;

// Priorities at a veth's ingress, which sees packets from the task.
/// Ahead of the other filters that every task has.
const SHORTCUT: u16 = FIRST_PRIORITY + 0xd;
const ACCEPT_TO_NETWORK: PriorityPair = PriorityPair(FIRST_PRIORITY + 0xe);
const VETH_BASE: u16 = FIRST_PRIORITY + 0x10;
const TAG_OWN_SOURCE: PriorityPair = PriorityPair(VETH_BASE + 2);
const MARK_REPLY: u16 = VETH_BASE + 4;
// Each kind of tunnel has its own priorities, so that a switch adds the new filters before it deletes the old.
const FIRST_PLAIN_REPLY: u16 = VETH_BASE + 5;
const FIRST_ENCRYPTED_REPLY: u16 = VETH_BASE + 9;

// Priorities at a veth's egress, which sees packets to the task.
/// Comes first, because the other filters parse the packet, which costs more.
const TRACK_FROM_MEMBER: u16 = VETH_BASE;
const HAIRPIN: PriorityPair = PriorityPair(VETH_BASE + 1);
const PASS_FROM_NETWORK: PriorityPair = PriorityPair(VETH_BASE + 3);
const TRACK_FROM_THIS_NODE: u16 = VETH_BASE + 5;

/// The priority at both hooks of the sandbox's veth to the host.
const CLIENT_PORTS: u16 = FIRST_PRIORITY + 0x40;

/// The filters at the sandbox's veth to the host that keep apart the flows from one client port.
pub(super) fn client_port_filters(program: u32) -> [Classifier; 2] {
    [
        Classifier::program(FilterHook::Ingress, CLIENT_PORTS, program, role::FROM_HOST),
        Classifier::program(FilterHook::Egress, CLIENT_PORTS, program, role::TO_HOST),
    ]
}

/// The filters of a network's VXLAN device.
pub(super) fn tunnel_filters(desired: &DesiredOverlay, vni: Vni, network: &OverlayNetwork) -> Vec<Classifier> {
    let mut filters = vec![
        Classifier::ingress(DROP_REST, match_source(None, None), FilterAction::Drop),
        // Packets from IPVS still have their service's mark, which is no longer needed.
        Classifier::egress(
            CLEAR_SERVICE_MARK,
            Match::Mark(marks::any(marks::SERVICE)),
            FilterAction::SetMark(0),
        ),
    ];
    for subnet in network.subnets() {
        filters.push(Classifier::ingress(
            FORGED_SOURCE.for_family_of(subnet),
            match_source(None, Some(subnet.trunc())),
            FilterAction::Drop,
        ));
    }

    for (id, remote) in &desired.remotes {
        for prefix in remote.prefixes_in(vni) {
            filters.push(Classifier::ingress(
                MEMBER_SOURCE.for_family_of(prefix),
                match_source(Some(remote.mac), Some(prefix.trunc())),
                FilterAction::Pass,
            ));
        }
        filters.push(Classifier::ingress(
            MARK_EXTERNAL,
            match_source(Some(remote.mac), None),
            FilterAction::SetMark(marks::entered_via_node(*id)),
        ));
    }
    filters
}

/// The filters of a VXLAN device that address a task's marked replies to their ingress nodes.
///
/// Only the filters at a task's veth set those marks, so a sandbox without a task needs none.
pub(super) fn tunnel_reply_filters(desired: &DesiredOverlay) -> impl Iterator<Item = Classifier> {
    desired.remotes.iter().map(|(id, remote)| {
        let reply = Match::Mark(marks::exactly(marks::reply_via_node(*id)));
        Classifier::egress(TO_MEMBER, reply, FilterAction::SetDestination(remote.mac))
    })
}

/// The name of each receiving VXLAN device, and the filter that runs the shortcut and takes multicast there.
///
/// Leaves out a device on which the filter of [`super::vpn_stamp`] has that priority, and does both jobs too.
pub(super) fn tunnel_shortcut(protection: &Protection, vni: Vni, program: u32) -> Vec<(String, Classifier)> {
    let filter = Classifier::program(FilterHook::Ingress, FIRST_PRIORITY, program, role::FROM_TUNNEL);
    let kinds = protection.receiving().iter();
    kinds
        .filter(|kind| **kind == TunnelKind::Encrypted || protection.stamping_device().is_none())
        .map(|kind| (kind.network_device(vni), filter))
        .collect()
}

/// The filters for packets to a task, at the sandbox's end of its veth.
///
/// `host_mac` belongs to the host's veth to the sandbox. `program` is the id of the flow program.
pub(super) fn to_task_filters(
    endpoint: &OverlayEndpoint,
    network: &OverlayNetwork,
    host_mac: Mac,
    program: u32,
) -> Vec<Classifier> {
    let mut filters = vec![
        Classifier::program(FilterHook::Egress, TRACK_FROM_MEMBER, program, role::FROM_MEMBER),
        Classifier::program(FilterHook::Egress, TRACK_FROM_THIS_NODE, program, role::FROM_HERE),
    ];
    for address in endpoint.all_addresses().map(IpNet::from) {
        filters.push(Classifier::egress(
            HAIRPIN.for_family_of(address),
            match_source(None, Some(address)),
            FilterAction::ToHost(host_mac),
        ));
    }

    // Traffic within the network needs no return path and is not tracked.
    for subnet in network.subnets() {
        filters.push(Classifier::egress(
            PASS_FROM_NETWORK.for_family_of(subnet),
            match_source(None, Some(subnet.trunc())),
            FilterAction::Pass,
        ));
    }
    filters
}

/// The filters for packets from a task, at the sandbox's end of its veth.
///
/// `is_restricted` says that the task reaches the outside only by its service's way out.
pub(super) fn from_task_filters(
    node: &OverlayNode,
    endpoint: &OverlayEndpoint,
    network: &OverlayNetwork,
    protection: &Protection,
    program: u32,
    is_restricted: bool,
) -> Vec<Classifier> {
    let shortcut_role = role::from_veth(endpoint.vni.get());
    let mut filters = vec![Classifier::program(
        FilterHook::Ingress,
        SHORTCUT,
        program,
        shortcut_role,
    )];

    // The sandbox routes a frame to another MAC than the veth's only if a filter accepts it. That concerns frames that
    // have followed the on-link route, and all frames while the tunnel is protected.
    for subnet in network.subnets() {
        let to_subnet = Match::Frame {
            mac: None,
            source: None,
            destination: Some(subnet.trunc()),
        };
        filters.push(Classifier::ingress(
            ACCEPT_TO_NETWORK.for_family_of(subnet),
            to_subnet,
            FilterAction::Accept,
        ));
    }

    for address in endpoint.all_addresses().map(IpNet::from) {
        filters.push(Classifier::ingress(
            TAG_OWN_SOURCE.for_family_of(address),
            match_source(None, Some(address)),
            FilterAction::Tag(marks::OWN_SOURCE),
        ));
    }
    let role = if is_restricted {
        role::FROM_RESTRICTED_TASK
    } else {
        role::FROM_TASK
    };
    filters.push(Classifier::program(FilterHook::Ingress, MARK_REPLY, program, role));
    filters.extend(reply_filters(node, endpoint.vni, protection.sending()));
    filters
}

/// The filters that redirect a task's marked replies into the tunnel, towards their ingress node.
fn reply_filters(node: &OverlayNode, vni: Vni, kind: TunnelKind) -> Vec<Classifier> {
    let first = match kind {
        TunnelKind::Plain => FIRST_PLAIN_REPLY,
        TunnelKind::Encrypted => FIRST_ENCRYPTED_REPLY,
    };
    let marked_reply = Match::Mark(marks::any(marks::LEAD_BACK));
    let own_source = Match::Mark(marks::exactly(marks::OWN_SOURCE));
    let to_tunnel = FilterAction::Redirect {
        tunnel: vni,
        kind,
        source: node.mac,
    };

    let mut filters = vec![
        Classifier::ingress(first, marked_reply, to_tunnel),
        // The sandbox marks packets to the node's published ports by their port, which only a first fragment has.
        Classifier::ingress(first + 1, Match::Fragment, FilterAction::Reassemble),
        // Any other packet is routed, and needs its mark no longer.
        Classifier::ingress(first + 2, own_source, FilterAction::Tag(0)),
    ];
    if kind == TunnelKind::Encrypted {
        // One priority stays free, since moving this guard would open a gap on running nodes.
        // A redirect needs its device. Without one the reply would leave by the host's routes, unencrypted.
        filters.push(Classifier::ingress(first + 4, marked_reply, FilterAction::Drop));
    }
    filters
}

/// Matches frames by their source MAC and source prefix. `None` matches any.
fn match_source(mac: Option<Mac>, source: Option<IpNet>) -> Match {
    Match::Frame {
        mac,
        source,
        destination: None,
    }
}
