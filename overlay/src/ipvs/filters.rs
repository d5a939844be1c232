//! tc filters that check tunnel senders and return replies to the ingress node.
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
//! At a task's veth, the flow program (`ebpf/prog/ipvs`) records the ingress node of each flow from outside, and marks the
//! replies. With a member's mark they are redirected to the VXLAN device. Routing them would expose them to IPVS, which
//! cannot tell apart equal 4-tuples that entered through different nodes.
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

const OWN4: u16 = FIRST_PRIORITY + 1;
const OWN6: u16 = FIRST_PRIORITY + 2;
const POOL4: u16 = FIRST_PRIORITY + 3;
const POOL6: u16 = FIRST_PRIORITY + 4;
const TO_MEMBER: u16 = FIRST_PRIORITY + 5;
const BALANCED: u16 = FIRST_PRIORITY + 6;
// Release 0.1 has other filters at the lower priorities. They decide until an upgrade has added all of these.
const MEMBER: u16 = FIRST_PRIORITY + 8;
const REST: u16 = FIRST_PRIORITY + 9;
/// Ahead of all other filters at an endpoint's device, except those of release 0.1.
const SHORTCUT: u16 = FIRST_PRIORITY + 0xd;
/// Two priorities ahead of [`ENDPOINT`], so that the filters exist for as long as the device's MAC needs them.
const ACCEPTED: u16 = FIRST_PRIORITY + 0xe;
/// The first priority of the other filters at an endpoint's device.
const ENDPOINT: u16 = FIRST_PRIORITY + 0x10;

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
        priority: BALANCED,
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
        let brought = FilterAction::SetMark(marks::outside(*id));
        out.push(ingress(MEMBER, Some(remote.mac), None, brought));
        out.push(Classifier {
            hook: FilterHook::Egress,
            priority: TO_MEMBER,
            on: Match::Mark(marks::exactly(mark)),
            verdict: FilterAction::SetDestination(remote.mac),
        });
    }
    out
}

fn shortcut(priority: u16, program: u32, role: u32) -> Classifier {
    Classifier {
        hook: FilterHook::Ingress,
        priority,
        on: Match::Program { id: program, role },
        verdict: FilterAction::OfProgram,
    }
}

/// The first filter of the VXLAN device that sends, unless the check of a VPN's stamp has that place and job.
pub(super) fn tunnel_shortcut(protection: &Protection, vni: Vni, program: u32) -> Option<(String, Classifier)> {
    let kind = protection.sending();
    let is_free = kind == TunnelKind::Encrypted || protection.stamping_device().is_none();
    is_free.then(|| {
        (
            kind.network_device(vni),
            shortcut(FIRST_PRIORITY, program, role::FROM_TUNNEL),
        )
    })
}

/// Filters at the device of an endpoint. `host`: MAC of the host's end of its veth to the sandbox. `program`: id of the
/// flow program.
pub(super) fn of_endpoint(
    node: &OverlayNode,
    ep: &OverlayEndpoint,
    network: &OverlayNetwork,
    host: Mac,
    program: u32,
    protection: &Protection,
) -> Vec<Classifier> {
    use FilterHook::{Egress, Ingress};
    let kind = protection.sending();
    let mut out = vec![shortcut(SHORTCUT, program, role::from_veth(ep.vni.get()))];
    let mut add = |hook, position, on, verdict| {
        out.push(Classifier {
            hook,
            priority: ENDPOINT + position,
            on,
            verdict,
        });
    };
    let frame = |source: Option<IpNet>, destination: Option<IpNet>| Match::Frame {
        mac: None,
        source,
        destination,
    };
    let run = |role| Match::Program { id: program, role };
    let pools = || network.subnets().map(|pool| pool.trunc());
    let addresses = || ep.addresses().chain(ep.extra.iter().copied()).map(IpNet::from);

    // This filter comes first, because the others parse the packet, which costs more.
    add(Egress, 0, run(role::FROM_MEMBER), FilterAction::OfProgram);
    for own in addresses() {
        add(
            Egress,
            of_family(own, 1, 2),
            frame(Some(own), None),
            FilterAction::ToHost(host),
        );
    }
    // Traffic within the network needs no return path and is not tracked.
    for pool in pools() {
        add(
            Egress,
            of_family(pool, 3, 4),
            frame(Some(pool), None),
            FilterAction::Pass,
        );
    }
    add(Egress, 5, run(role::FROM_HERE), FilterAction::OfProgram);

    for own in addresses() {
        let checked = FilterAction::Tag(marks::OWN_SOURCE);
        add(Ingress, of_family(own, 2, 3), frame(Some(own), None), checked);
    }
    add(Ingress, 4, run(role::FROM_TASK), FilterAction::OfProgram);
    let by_member = Match::Mark(marks::any(marks::LEAD_BACK));
    let back = FilterAction::Redirect {
        tunnel: ep.vni,
        kind,
        source: node.mac,
    };
    // Each kind has its own priorities, so that a switch adds the new filters before it deletes the old ones.
    let first = if kind == TunnelKind::Plain { 5 } else { 9 };
    add(Ingress, first, by_member, back);
    // The sandbox marks packets to the node's published ports by their port, which only a first fragment has.
    add(Ingress, first + 1, Match::Fragment, FilterAction::Reassemble);
    // Release 0.1 kept the ingress node in conntrack. After an upgrade, the program learns a connection only from its
    // client's next packet, and the task may send first.
    add(
        Ingress,
        first + 2,
        Match::Mark(marks::exactly(marks::OWN_SOURCE)),
        FilterAction::Recall,
    );
    add(Ingress, first + 3, by_member, back);
    if kind == TunnelKind::Encrypted {
        // A redirect needs its device. Without one the reply would leave by the host's routes, plain.
        add(Ingress, first + 4, by_member, FilterAction::Drop);
    }
    // With a protected tunnel the sandbox routes only the frames that a filter accepts: these, or the flow program.
    let (first, verdict) = match protection.is_wanted() {
        true => (ACCEPTED, FilterAction::Accept),
        false => (ENDPOINT, FilterAction::Pass),
    };
    out.extend(pools().map(|pool| Classifier {
        hook: Ingress,
        priority: first + of_family(pool, 0, 1),
        on: frame(None, Some(pool)),
        verdict,
    }));
    out
}
