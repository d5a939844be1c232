//! A draining task keeps its UDP clients until it closes its socket, and its connections after that too.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::mpsc::{self, Sender, TryRecvError},
    time::Duration,
};

use anyhow::Context;
use lab::{Host, Lab, until};
use tests::{by_ipvs, known};

use super::{
    add_backend, clients_of_port,
    kept_socket::{KeptSockets, bind_in, open_in},
    node_ports, vip_ports,
};
use crate::cni::plugin::LIMIT;

const PORT: u16 = 30_000;

pub(super) fn finish_with_draining_task(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl(&format!(
        "service create game --network app -p 6100:{PORT}/udp -p {PORT}-32000/udp \
         -p published=6101,target={PORT},protocol=udp,mode=host"
    ))?
    .ok()?;
    n1.attach("old", "app", Some("game"))?;
    add_backend(n1, "new", "game", &[PORT])?;
    drain_and_close(lab, None)?;

    // With IPVS, a sticky service has one virtual server for TCP and UDP. Its flows remain there when it stops being
    // sticky, as do those that release 0.4 has balanced.
    if by_ipvs() {
        for change in [None, Some("service update game --sticky none --detach")] {
            n1.netctl("service update game --sticky source-ip --detach")?.ok()?;
            drain_and_close(lab, change).with_context(|| format!("sticky, then {change:?}"))?;
        }
    }
    Ok(())
}

/// The clients stay with the old task until it closes its socket. The command `change` runs when they have their flows.
fn drain_and_close(lab: &Lab, change: Option<&str>) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let listener = open_in(n1, Some("old"), &format!("[::]:{PORT}"), TcpListener::bind)?;
    let server = serve_until_dropped(n1, "old")?;
    n1.netctl("endpoint undrain old")?.ok()?;
    n1.netctl("endpoint drain new")?.ok()?;
    let (clients, _) = until("new flows to reach the old task", LIMIT, || {
        let clients = open_clients(lab)?;
        let has_reached = (0..3).any(|_| clients.ask_tasks().iter().all(|task| task.as_deref() == Some("old")));
        Ok(has_reached.then_some(clients))
    })?;

    let [vip, _] = vip_ports(n1, "game", PORT)?;
    let mut connection = open_in(n1, Some("caller"), &vip, TcpStream::connect)?;
    listener.set_nonblocking(true)?;
    let ((mut accepted, _), _) = until("the connection", LIMIT, || Ok(listener.accept().ok()))?;
    accepted.set_read_timeout(Some(LIMIT))?;

    if let Some(change) = change {
        n1.netctl(change)?.ok()?;
    }
    n1.netctl("endpoint undrain new")?.ok()?;
    known(lab, "game", 2)?;
    // The command only gives up waiting for the connection.
    n1.netctl("endpoint drain old --timeout 1ms")?;
    known(lab, "game", 1)?;
    clients.stay_with("old", "a drain")?;

    drop(server);
    clients.follow_in_time(lab, Some("new"), "closing the socket")?;
    connection.write_all(b"x")?;
    accepted.read_exact(&mut [0]).context("the connection has ended too")
}

/// Clients of the port in host mode, the other port, the range and the VIP.
fn open_clients(lab: &Lab) -> anyhow::Result<KeptSockets> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    clients_of_port(lab, 6101)?
        .with(lab.client()?, None, &node_ports(n2, 6100))?
        .with(lab.client()?, None, &node_ports(n2, PORT))?
        .with(n1, Some("caller"), &vip_ports(n1, "game", PORT)?)
}

/// Answers datagrams as `lab-tool serve` does. Dropping the result closes the socket.
fn serve_until_dropped(host: &Host, task: &'static str) -> anyhow::Result<Sender<()>> {
    let socket = bind_in(host, Some(task), &format!("[::]:{PORT}"))?;
    socket.set_read_timeout(Some(Duration::from_millis(50)))?;

    let (handle, dropped) = mpsc::channel();
    std::thread::spawn(move || {
        while dropped.try_recv() == Err(TryRecvError::Empty) {
            if let Ok((_, client)) = socket.recv_from(&mut [0; 16]) {
                let _ = socket.send_to(format!("host/{task} {}", client.ip()).as_bytes(), client);
            }
        }
    });
    Ok(handle)
}
