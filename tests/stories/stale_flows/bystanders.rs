//! A change of a port moves its own clients, whatever their former task sends, and no others.

use std::time::Duration;

use anyhow::ensure;
use lab::{Lab, eventually, until};
use tests::{by_ipvs, known};

use super::{
    add_backend,
    kept_socket::{KeptSockets, bind_in},
    vip_ports,
};
use crate::cni::plugin::LIMIT;

pub(super) fn keep_flows_beside_new_port(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl("service create calls --network app")?.ok()?;
    add_backend(n1, "busy", "calls", &[80])?;
    let calls = KeptSockets::default().with(n1, Some("caller"), &vip_ports(n1, "calls", 80)?)?;
    calls.reach("busy", "opening calls")?;
    let early = KeptSockets::default().with(n1, Some("caller"), &vip_ports(n1, "calls", 5060)?)?;
    early.reach_nobody("calling a closed port")?;

    // A flow that is balanced anew can only go to `idle`.
    add_backend(n1, "idle", "calls", &[80])?;
    known(lab, "calls", 2)?;
    n1.netctl("endpoint update busy --weight 0")?.ok()?;
    n1.netctl("service publish calls 5060:80/udp")?.ok()?;
    // With eBPF, a flow keeps its task and only gets the new target.
    early.reach(if by_ipvs() { "idle" } else { "busy" }, "publishing their port")?;
    calls.stay_with("busy", "weight 0 or another port")
}

/// The task goes on sending from the port's number, and so would masquerade as that port.
pub(super) fn leave_streaming_task(lab: &Lab) -> anyhow::Result<()> {
    // With eBPF, a published port has no entries in conntrack.
    if !by_ipvs() {
        return Ok(());
    }

    let n1 = lab.host("n1")?;
    let client = lab.client()?;
    n1.netctl("service create stream --network app -p published=5100,target=5100,protocol=udp,mode=host")?
        .ok()?;
    n1.attach("streamer", "app", Some("stream"))?;
    let task = bind_in(n1, Some("streamer"), "0.0.0.0:5100")?;
    let viewer = bind_in(client, None, &client.at(5101))?;
    task.set_read_timeout(Some(Duration::from_millis(300)))?;

    let mut buffer = [0; 16];
    let (peer, _) = until("the viewer's request", LIMIT, || {
        viewer.send_to(b"play", n1.at(5100))?;
        Ok(task.recv_from(&mut buffer).ok().map(|(_, peer)| peer))
    })?;

    n1.netctl("service unpublish stream 5100/udp --detach")?.ok()?;
    eventually("the stream to lose the port", LIMIT, || {
        task.send_to(b"frame", peer)?;
        let (_, source) = viewer.recv_from(&mut buffer)?;
        Ok(source.ip() == n1.v4() && source.port() != 5100)
    })?;

    viewer.send_to(b"late", n1.at(5100))?;
    while let Ok(length) = task.recv(&mut buffer) {
        ensure!(
            &buffer[..length] != b"late",
            "the unpublished port still leads to its task"
        );
    }
    Ok(())
}
