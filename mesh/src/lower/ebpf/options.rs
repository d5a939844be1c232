//! Encodes a service's traffic options: allowed sources, stickiness, weights and masquerading.
//!
//! A flag in the service's map entry tells the programs that an option is on. They then look up its data in the BPF
//! map `options`, a prefix trie.

use ebpf_abi::Addr;
use ebpf_abi::options::{MASQUERADE, OptionKey, SVC_LEAST_LOADED, SVC_NEAREST, SVC_STICKY};
use ipnet::IpNet;
use model::spec::{SourceIp, Traffic};

use super::scheduler;
use crate::desired::{Backend, BackendId, MeshService};

/// The value of an entry whose key alone carries the information.
pub(super) const PRESENT: u32 = 1;

/// The flags of the entries for a service's virtual addresses.
pub(super) fn vip_flags(service: &MeshService) -> u16 {
    let mut flags = scheduler::selection_flags(&service.traffic);
    if service.distances.has_preference() {
        flags |= SVC_NEAREST;
    }
    if service.traffic.sticky.is_some() {
        flags |= SVC_STICKY;
    }
    flags
}

/// The flags of the entries for a port that is published on the node's addresses, whoever their clients are.
pub(super) fn published_flags(service: &MeshService, host_mode: bool) -> u16 {
    let traffic = &service.traffic;
    // A port in host mode leads to the local task, so a sticky client must not return to one on another node.
    let balancing = if host_mode { 0 } else { vip_flags(service) };
    balancing | target_flags(traffic)
}

/// The flags of a service's entries in the map `targets`.
pub(super) fn target_flags(traffic: &Traffic) -> u16 {
    match traffic.source_ip {
        SourceIp::Preserve => 0,
        SourceIp::Masquerade => MASQUERADE,
    }
}

/// The entries of `options` for the service with this `index`. It has none with the default options.
///
/// Only the backends for which `is_nearest` holds get a weight.
pub(super) fn service_entries(
    index: u32,
    service: &MeshService,
    backends: &[(&BackendId, &Backend)],
    is_nearest: impl Fn(&Backend) -> bool,
) -> Vec<(OptionKey, u32)> {
    let traffic = &service.traffic;
    let mut entries = Vec::new();

    for net in &traffic.allow_from {
        entries.push((allowed_source_key(index, net), PRESENT));
    }
    if let Some(sticky) = traffic.sticky {
        entries.push((OptionKey::sticky_time(index), sticky.timeout_s));
    }

    let needs_weights = vip_flags(service) & (SVC_STICKY | SVC_LEAST_LOADED | SVC_NEAREST) != 0;
    if !needs_weights {
        return entries;
    }
    for (id, backend) in backends {
        let weight = scheduler::effective_weight(traffic.lb, backend);
        if weight == 0 || !is_nearest(backend) {
            continue;
        }
        let vni = backend.vni.get();
        let mac = ebpf_abi::mac(backend.mac.0);
        entries.push((OptionKey::weight(index, vni, mac), weight));

        // A sticky client must not return to its backend through a port on which that backend does not listen.
        if traffic.sticky.is_some()
            && let Some(silent_ports) = service.silent.get(*id)
        {
            for port in silent_ports {
                let key = OptionKey::silent(index, vni, mac, port.published.to_be(), port.proto.number().into());
                entries.push((key, PRESENT));
            }
        }
    }
    entries
}

fn allowed_source_key(index: u32, net: &IpNet) -> OptionKey {
    let addr = match net {
        IpNet::V4(net) => Addr::v4(net.network().octets()),
        IpNet::V6(net) => Addr::v6(net.network().octets()),
    };
    let host_bits = net.max_prefix_len() - net.prefix_len();
    OptionKey::allowed_source(index, net.addr().is_ipv6(), addr, host_bits)
}
