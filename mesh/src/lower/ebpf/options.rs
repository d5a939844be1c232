//! Lowers a service's traffic options to flags and to entries of `options`.

use ebpf_abi::Addr;
use ebpf_abi::options::{MASQUERADE, OptionKey, SVC_ALLOW, SVC_LEAST_LOADED, SVC_NEAREST, SVC_STICKY};
use ipnet::IpNet;
use model::spec::{SourceIp, Traffic};

use super::scheduler::{self, weight};
use crate::desired::{Backend, BackendId, MeshService};

pub(super) fn vip_flags(service: &MeshService) -> u16 {
    let traffic = &service.traffic;
    let nearest = if service.distances.matter() { SVC_NEAREST } else { 0 };
    nearest | scheduler::flags(traffic) | traffic.sticky.map_or(0, |_| SVC_STICKY)
}

pub(super) fn published_flags(service: &MeshService, host_mode: bool) -> u16 {
    let traffic = &service.traffic;
    // A port of mode host has one task, and must not recall one on another node.
    let balancing = if host_mode { 0 } else { vip_flags(service) };
    let allow = if traffic.allow_from.is_empty() { 0 } else { SVC_ALLOW };
    balancing | allow | target_flags(traffic)
}

pub(super) fn target_flags(traffic: &Traffic) -> u16 {
    match traffic.source_ip {
        SourceIp::Preserve => 0,
        SourceIp::Masquerade => MASQUERADE,
    }
}

/// The entries of one service. It has none with the default options.
pub(super) fn entries(
    index: u32,
    service: &MeshService,
    backends: &[(&BackendId, &Backend)],
    is_nearest: impl Fn(&Backend) -> bool,
) -> Vec<(OptionKey, u32)> {
    let traffic = &service.traffic;
    let mut out = Vec::new();
    if !traffic.allow_from.is_empty() {
        out.extend(traffic.allow_from.iter().map(|net| (allowed(index, net), 1)));
        let networks = service.vips.keys().chain(backends.iter().map(|(_, b)| &b.vni));
        out.extend(networks.map(|vni| (OptionKey::allowed_network(index, vni.get()), 1)));
    }
    out.extend(
        traffic
            .sticky
            .map(|sticky| (OptionKey::sticky_time(index), sticky.timeout_s)),
    );
    if vip_flags(service) & (SVC_STICKY | SVC_LEAST_LOADED | SVC_NEAREST) == 0 {
        return out;
    }
    for (id, b) in backends
        .iter()
        .filter(|(_, b)| weight(traffic.lb, b) > 0 && is_nearest(b))
    {
        let (vni, mac) = (b.vni.get(), ebpf_abi::mac(b.mac.0));
        out.push((OptionKey::weight(index, vni, mac), weight(traffic.lb, b)));
        for port in traffic.sticky.and(service.silent.get(*id)).into_iter().flatten() {
            let (port, proto) = (port.published.to_be(), port.proto.number().into());
            out.push((OptionKey::silent(index, vni, mac, port, proto), 1));
        }
    }
    out
}

fn allowed(index: u32, net: &IpNet) -> OptionKey {
    let addr = match net {
        IpNet::V4(net) => Addr::v4(net.network().octets()),
        IpNet::V6(net) => Addr::v6(net.network().octets()),
    };
    OptionKey::allowed_source(
        index,
        net.addr().is_ipv6(),
        addr,
        net.max_prefix_len() - net.prefix_len(),
    )
}
