//! The contender `direct`: the same hops with no balancer, over a VXLAN made by hand.
//!
//! client -> n1 (routes) -> VXLAN -> n2 (bridge) -> a namespace with the server. This is the kernel's own way to carry
//! a packet to a container on another host, with nothing that chooses a backend.

use std::path::Path;

use anyhow::Context;
use lab::{Lab, Options};
use tests::all_answered;
use xtask::bench::Tunnel;

use super::underlay::{self, Underlay};

/// Network of the hand-made VXLAN; n1 is .1, the server .2.
const SERVER: &str = "10.99.0.2";
const PORT: &str = "80";

/// Returns the lab and the address that the client connects to.
pub(super) fn lab(name: &str, programs: &Path, tunnel: Tunnel) -> anyhow::Result<(Lab, String)> {
    let lab = Lab::new(name, Options::new(2, 1, programs))?;
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    let [from_n1, from_n2] = underlay::between(n1, n2, tunnel)?;
    // nolearning with one entry each: what a control plane would have written.
    let vxlan = |underlay| {
        let Underlay {
            local, remote, device, ..
        } = underlay;
        format!("ip link add vx0 type vxlan id 99 local {local} remote {remote} dev {device} dstport 4789 nolearning")
    };
    for line in [
        vxlan(from_n1).as_str(),
        "ip link set vx0 up",
        "ip addr add 10.99.0.1/24 dev vx0",
    ] {
        n1.sh(line)?.ok()?;
    }
    n1.run(&["sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"])?.ok()?;
    let netns = n2.make_netns("backend")?;
    for line in [
        vxlan(from_n2).as_str(),
        "ip link add br0 type bridge stp_state 0 forward_delay 0",
        "ip link set vx0 master br0 up",
        "ip link set br0 up",
        "ip link add veth0 type veth peer name eth0 netns backend",
        "ip link set veth0 master br0 up",
        &format!("ip -n backend link set eth0 mtu {} up", from_n2.task_mtu),
        "ip -n backend addr add 10.99.0.2/24 dev eth0",
        "ip -n backend route add default via 10.99.0.1",
    ] {
        n2.sh(line)?.ok()?;
    }
    n2.serve_in_netns(&netns, "server", &["lab-tool", "serve", "--port", PORT])?;
    let client = lab.client()?;
    client.sh(&format!("ip route add 10.99.0.0/24 via {}", n1.v4()))?.ok()?;
    all_answered(client, None, &format!("--to {SERVER}:{PORT} -n 3")).context("the hand-made VXLAN does not carry")?;
    Ok((lab, format!("{SERVER}:{PORT}")))
}
