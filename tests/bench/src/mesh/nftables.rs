//! The contender `nftables`: DNAT on n1 in the shape of kube-proxy's rules, over the hops of [`direct`].
//!
//! In its favour, n1 does not masquerade and n2 has no conntrack.

use std::path::Path;

use lab::Lab;
use xtask::bench::Tunnel;

use super::{Side, TASK};
use crate::direct;

pub(super) const REMOTE_VIP: &str = "10.96.0.1:80";
pub(super) const LOCAL_VIP: &str = "10.96.0.2:80";

/// The side of the published port. The namespace [`TASK`] of n1 reaches both VIPs.
pub(super) fn side(programs: &Path) -> anyhow::Result<Side> {
    let (lab, server) = direct::lab("bench-nftables", programs, Tunnel::Plain)?;
    routed(&lab, TASK, "10.98.1")?;
    routed(&lab, "local", "10.98.2")?;
    let n1 = lab.host("n1")?;
    n1.serve_in_netns("local", "server", &["lab-tool", "serve", "--port", "80"])?;
    let service = |name: &str, to: &str| {
        format!(
            "chain {name}-endpoint {{ meta l4proto tcp dnat to {to}; }}
            chain {name} {{ numgen random mod 1 vmap {{ 0 : goto {name}-endpoint }}; }}"
        )
    };
    let key = |vip: &str| vip.replace(':', " . tcp . ");
    let rules = format!(
        "table ip services {{
            {}
            {}
            map vips {{ type ipv4_addr . inet_proto . inet_service : verdict; elements = {{ {} : goto remote, {} : goto near }}; }}
            map ports {{ type inet_proto . inet_service : verdict; elements = {{ tcp . 80 : goto remote }}; }}
            chain prerouting {{
                type nat hook prerouting priority dstnat;
                ip daddr . meta l4proto . th dport vmap @vips
                fib daddr type local meta l4proto . th dport vmap @ports
            }}
            chain postrouting {{ type nat hook postrouting priority srcnat; }}
        }}",
        service("remote", &server),
        service("near", "10.98.2.2:80"),
        key(REMOTE_VIP),
        key(LOCAL_VIP),
    );
    n1.run(&["nft", &rules])?.ok()?;
    let target = n1.at(80);
    Ok(Side { lab, target })
}

/// A namespace of n1 with the address 2 of a /24, behind a veth.
fn routed(lab: &Lab, netns: &str, prefix: &str) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.make_netns(netns)?;
    let script = format!(
        "ip link add {netns}0 mtu 1450 type veth peer name eth0 mtu 1450 netns {netns}
        ip addr add {prefix}.1/24 dev {netns}0
        ip link set {netns}0 up
        ip -n {netns} addr add {prefix}.2/24 dev eth0
        ip -n {netns} link set eth0 up
        ip -n {netns} route add default via {prefix}.1"
    );
    n1.run(&["sh", "-e", "-c", &script])?.ok().map(drop)
}
