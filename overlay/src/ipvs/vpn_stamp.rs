//! Accepts unencrypted VXLAN packets only if they arrived through the user's VPN, whatever the host's firewall says.
//!
//! Linux cannot bind a VXLAN socket to a device. So a tc filter on the VPN's device *stamps* each packet by
//! setting its `tc_index`, and a filter on each VXLAN device drops packets without the stamp. Filtering on all
//! other devices instead would miss fragments and new devices.

use ebpf_abi::ipvs::role;

use crate::{
    objects::WantedObjects,
    protection::{Protection, TunnelKind, VpnState},
    tc_filter::{Classifier, FIRST_PRIORITY, FilterHook},
};

/// Adds both kinds of filters, if `protection` asks for stamps. They run the eBPF program with the id `program`.
///
/// `objects` must already contain the VXLAN devices.
pub(super) fn add_filters(objects: &mut WantedObjects, protection: &Protection, program: u32) {
    let Some(device) = protection.stamping_device() else {
        return;
    };

    if protection.vpn == Some(VpnState::Up) {
        let stamp = Classifier::program(FilterHook::Ingress, FIRST_PRIORITY, program, role::STAMP);
        objects.host.classifiers.insert((device.to_owned(), stamp));
    }

    let require_stamp = Classifier::program(FilterHook::Ingress, FIRST_PRIORITY, program, role::ONLY_STAMPED);
    for sandbox in objects.sandboxes.values_mut() {
        for name in sandbox.space.links.keys() {
            if TunnelKind::of_device(name) == Some(TunnelKind::Plain) {
                sandbox.space.classifiers.insert((name.clone(), require_stamp));
            }
        }
    }
}
