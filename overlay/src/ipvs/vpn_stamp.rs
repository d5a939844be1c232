//! Accepts the plain tunnel only from the user's VPN, whatever the host's firewall says.
//!
//! Linux cannot bind a VXLAN socket to a device. So the VPN's device stamps its packets, and each VXLAN device drops
//! the others. A filter on all other devices would miss fragments and new devices.

use ebpf_abi::ipvs::role;

use crate::{
    objects::WantedObjects,
    protection::{Protection, TunnelKind, VpnState},
    tc_filter::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, Match},
};

/// `program` is the id of the flow program.
pub(super) fn add(out: &mut WantedObjects, protection: &Protection, program: u32) {
    let Some(device) = protection.stamping_device() else {
        return;
    };
    let run = |role| Classifier {
        hook: FilterHook::Ingress,
        priority: FIRST_PRIORITY,
        on: Match::Program { id: program, role },
        verdict: FilterAction::OfProgram,
    };
    if protection.vpn == Some(VpnState::Up) {
        out.host.classifiers.insert((device.to_owned(), run(role::STAMP)));
    }
    for space in out.sandboxes.values_mut().map(|sandbox| &mut sandbox.space) {
        let plain = space
            .links
            .keys()
            .filter(|name| TunnelKind::of_device(name) == Some(TunnelKind::Plain));
        space
            .classifiers
            .extend(plain.map(|name| (name.clone(), run(role::ONLY_STAMPED))));
    }
}
