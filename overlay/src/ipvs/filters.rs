//! tc filters that check tunnel senders and return replies to the ingress node.
//!
//! At the VXLAN device's ingress, in this order:
//!
//! 1. Pass a member's frame whose source is in that member's blocks.
//! 2. Drop any other frame with a source in the network.
//! 3. For a member's other frames, which are external traffic, set the member's mark on the connection with each
//!    packet.
//! 4. Drop the rest: the sender is not a member.
//!
//! At its egress, a member's mark selects that member's MAC, and all marks are cleared. Each step is one lookup however
//! many members exist, or two with single addresses.
//!
//! At a task's veth, packets that leave the network get their connection's mark. With a member's mark they are
//! redirected to the VXLAN device. Routing them would expose them to IPVS, which cannot tell apart equal 4-tuples that
//! entered through different nodes.
//!
//! So the node that sent last gets the reply; a packet from the local IPVS reclaims the connection at egress. A forged
//! source gets no mark and meets the source check. Hairpin traffic goes to the host, whose conntrack gives it another
//! source.

use ipnet::IpNet;
use model::{Mac, Vni};

use super::marks;
use crate::{
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork, OverlayNode},
    tc_filter::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, Match},
};

const OWN4: u16 = FIRST_PRIORITY + 1;
const OWN6: u16 = FIRST_PRIORITY + 2;
const POOL4: u16 = FIRST_PRIORITY + 3;
const POOL6: u16 = FIRST_PRIORITY + 4;
const MEMBER: u16 = FIRST_PRIORITY + 5;
const REST: u16 = FIRST_PRIORITY + 6;
/// At an endpoint's device, after the pools.
const TASK4: u16 = FIRST_PRIORITY + 5;
const TASK6: u16 = FIRST_PRIORITY + 6;
const MARKED: u16 = FIRST_PRIORITY + 7;
const FRAGMENT: u16 = MARKED - 1;

fn ingress(priority: u16, mac: Option<model::Mac>, source: Option<IpNet>, verdict: FilterAction) -> Classifier {
    Classifier {
        hook: FilterHook::Ingress,
        priority,
        on: Match::Frame {
            mac,
            source,
            destination: None,
        },
        verdict,
    }
}

fn of_family(net: IpNet, v4: u16, v6: u16) -> u16 {
    if net.addr().is_ipv4() { v4 } else { v6 }
}

pub(super) fn of_tunnel(desired: &DesiredOverlay, vni: Vni, network: &OverlayNetwork) -> Vec<Classifier> {
    // Packets from IPVS still have their service's mark, which is no longer needed.
    let balanced = Classifier {
        hook: FilterHook::Egress,
        priority: REST,
        on: Match::Mark(marks::any(marks::SERVICE)),
        verdict: FilterAction::SetMark(0),
    };
    let mut out = vec![ingress(REST, None, None, FilterAction::Drop), balanced];
    for pool in network.subnets() {
        out.push(ingress(
            of_family(pool, POOL4, POOL6),
            None,
            Some(pool.trunc()),
            FilterAction::Drop,
        ));
    }
    for (id, remote) in &desired.remotes {
        let mark = marks::lead_back(*id);
        let singles = remote.singles.iter().map(|(v, a)| (*v, IpNet::from(*a)));
        let own = remote.blocks.iter().copied().chain(singles).filter(|(v, _)| *v == vni);
        out.extend(own.map(|(_, net)| {
            ingress(
                of_family(net, OWN4, OWN6),
                Some(remote.mac),
                Some(net.trunc()),
                FilterAction::Pass,
            )
        }));
        let kept = FilterAction::Keep {
            connection: mark,
            packet: marks::OUTSIDE,
        };
        out.push(ingress(MEMBER, Some(remote.mac), None, kept));
        out.push(Classifier {
            hook: FilterHook::Egress,
            priority: MEMBER,
            on: Match::Mark(marks::exactly(mark)),
            verdict: FilterAction::SetDestination(remote.mac),
        });
    }
    out
}

/// Filters at the device of an endpoint. `host`: MAC of the host's end of its veth to the sandbox.
pub(super) fn of_endpoint(
    node: &OverlayNode,
    ep: &OverlayEndpoint,
    network: &OverlayNetwork,
    host: Mac,
) -> Vec<Classifier> {
    let at = |hook, priority, on, verdict| Classifier {
        hook,
        priority,
        on,
        verdict,
    };
    let frame = |source: Option<IpNet>, destination: Option<IpNet>| Match::Frame {
        mac: None,
        source,
        destination,
    };
    let mut out = Vec::new();
    // This filter comes first, because the others parse the packet, which costs more.
    let outside = Match::Mark(marks::any(marks::OUTSIDE));
    out.push(at(FilterHook::Egress, FIRST_PRIORITY, outside, FilterAction::Pass));
    // Traffic within the network needs no return path and is not tracked.
    for pool in network.subnets().map(|p| p.trunc()) {
        let priority = of_family(pool, POOL4, POOL6);
        out.push(at(
            FilterHook::Ingress,
            priority,
            frame(None, Some(pool)),
            FilterAction::Pass,
        ));
        out.push(at(
            FilterHook::Egress,
            priority,
            frame(Some(pool), None),
            FilterAction::Pass,
        ));
    }
    for own in ep.addresses().chain(ep.extra.iter().copied()).map(IpNet::from) {
        let priority = of_family(own, TASK4, TASK6);
        out.push(at(
            FilterHook::Ingress,
            priority,
            frame(Some(own), None),
            FilterAction::Recall,
        ));
        let priority = of_family(own, OWN4, OWN6);
        out.push(at(
            FilterHook::Egress,
            priority,
            frame(Some(own), None),
            FilterAction::ToHost(host),
        ));
    }
    let back = FilterAction::Redirect {
        tunnel: ep.vni,
        source: node.mac,
    };
    let by_member = Match::Mark(marks::any(marks::LEAD_BACK));
    out.push(at(FilterHook::Ingress, MARKED, by_member, back));
    // `ct` would reassemble fragments into a packet too long for the device. So fragments do not reclaim a connection.
    out.push(at(FilterHook::Egress, FRAGMENT, Match::Fragment, FilterAction::Pass));
    let balanced = Match::Mark(marks::any(marks::SERVICE));
    let taken_back = FilterAction::Keep {
        connection: 0,
        packet: 0,
    };
    out.push(at(FilterHook::Egress, MARKED, balanced, taken_back));
    out
}
