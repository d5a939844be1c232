//! Builds the last hop of a trace through a tunnel, which says whether large packets would pass too.
//!
//! A probe is small, so it passes a path whose MTU is too low. With eBPF it also bypasses the firewall, which segmented
//! packets must pass. So the trace ends with the tunnel check of `netctl doctor`.

use model::api::{DoctorVerdict, Finding, Hop, HopKind};

use crate::hop::{failed, passed, unknown};

/// The name of the doctor's check of packet sizes.
const MTU_CHECK: &str = "mtu";

/// Builds the hop from the worst of the doctor's findings. `near` and `far` are the host names of the tunnel's ends.
pub(crate) fn hop_from_findings(near: &str, far: &str, findings: &[Finding]) -> Hop {
    let with_verdict = |verdict| findings.iter().filter(move |finding| finding.verdict == verdict);
    // Of several failures, prefer one at the far end.
    if let Some(fault) = with_verdict(DoctorVerdict::Failed).max_by_key(|finding| finding.node == far) {
        let (kind, reason) = if fault.check == MTU_CHECK {
            (HopKind::Mtu, "mtu")
        } else {
            (HopKind::Tunnel, "tunnel_closed")
        };
        return failed(
            kind,
            &fault.node,
            reason,
            format!("the small probe passed, but {}", fault.reason),
            &fault.fix,
        );
    }

    if let Some(fragmented) = with_verdict(DoctorVerdict::Warning).next() {
        return passed(HopKind::Mtu, &fragmented.node, &fragmented.reason);
    }

    // Each end reports one direction.
    let directions_passed = with_verdict(DoctorVerdict::Ok)
        .filter(|finding| finding.check == MTU_CHECK)
        .count();
    if directions_passed == 2 {
        full_size_passes(near, far)
    } else {
        unknown(
            HopKind::Mtu,
            near,
            format!("not checked: that needs netd on both {near} and {far}"),
        )
    }
}

fn full_size_passes(near: &str, far: &str) -> Hop {
    passed(
        HopKind::Mtu,
        near,
        format!("packets of full size pass to {far} and back"),
    )
}

/// Builds the hop for a tunnel through NAT, which the doctor's datagrams cannot pass. `reached` says whether `far`
/// answers the regular pings inside WireGuard, which have full size too.
pub(crate) fn hop_across_nat(near: &str, far: &str, reached: bool) -> Hop {
    if reached {
        full_size_passes(near, far)
    } else {
        unknown(
            HopKind::Mtu,
            near,
            format!("{far} has not answered a probe of full size lately"),
        )
    }
}
