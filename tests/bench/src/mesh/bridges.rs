//! The contender `kernel-vxlan`: a namespace on each node, joined by bridges and a VXLAN.

use lab::Lab;

use super::TASK;

/// Adds them to a lab of two nodes. Returns the address of the server, which the namespace [`TASK`] of n1 reaches.
pub(super) fn join_tasks(lab: &Lab) -> anyhow::Result<String> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    for (node, peer, number) in [(n1, n2, 1), (n2, n1, 2)] {
        node.make_netns(TASK)?;
        let (local, remote) = (node.v4(), peer.v4());
        let script = format!(
            "ip link add vx1 type vxlan id 98 local {local} remote {remote} dev eth0 dstport 4789 nolearning
            ip link add br1 type bridge stp_state 0 forward_delay 0
            ip link add veth1 mtu 1450 type veth peer name eth0 mtu 1450 netns {TASK}
            ip link set vx1 master br1 up
            ip link set veth1 master br1 up
            ip link set br1 up
            ip -n {TASK} addr add 10.98.0.{number}/24 dev eth0
            ip -n {TASK} link set eth0 up"
        );
        node.run(&["sh", "-e", "-c", &script])?.ok()?;
    }
    n2.serve_in_netns(TASK, "peer", &["lab-tool", "serve", "--port", "80"])?;
    Ok("10.98.0.2:80".to_owned())
}
