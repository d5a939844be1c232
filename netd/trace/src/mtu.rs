//! Turns the doctor's check of a tunnel into the last hop. A probe is small, so it passes where large packets do not.
//! With eBPF it also bypasses the firewall, which segmented packets must pass.

use model::api::{DoctorVerdict, Finding, Hop, HopKind};

use crate::hop::{failed, passed, unknown};

/// `near` and `far` are the host names of the tunnel's ends.
pub(crate) fn hop(near: &str, far: &str, findings: &[Finding]) -> Hop {
    let with = |verdict| findings.iter().filter(move |f| f.verdict == verdict);
    if let Some(fault) = with(DoctorVerdict::Failed).max_by_key(|f| f.node == far) {
        let (kind, reason) = if fault.check == "mtu" {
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
    if let Some(fragmented) = with(DoctorVerdict::Warning).next() {
        return passed(HopKind::Mtu, &fragmented.node, &fragmented.reason);
    }
    match with(DoctorVerdict::Ok).filter(|f| f.check == "mtu").count() {
        2 => passed(
            HopKind::Mtu,
            near,
            format!("packets of full size pass to {far} and back"),
        ),
        _ => unknown(
            HopKind::Mtu,
            near,
            format!("not checked: that needs netd on both {near} and {far}"),
        ),
    }
}

/// The doctor's datagrams do not pass a NAT. But the probes inside WireGuard have full size too.
pub(crate) fn across_nat(near: &str, far: &str, reached: bool) -> Hop {
    if reached {
        passed(
            HopKind::Mtu,
            near,
            format!("packets of full size pass to {far} and back"),
        )
    } else {
        unknown(
            HopKind::Mtu,
            near,
            format!("{far} has not answered a probe of full size lately"),
        )
    }
}
