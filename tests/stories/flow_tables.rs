//! A node that was idle comes to remember more flows than its first tables hold, and loses no packet meanwhile.

use std::{
    net::{SocketAddr, UdpSocket},
    ops::Range,
    time::Duration,
};

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use tests::{costs::bpf_memory, create_app_network, in_cluster, known, no_problems};

use crate::stale_flows::kept_socket::{bind_in, open_in};

const LIMIT: Duration = Duration::from_secs(120);
/// The clients that stay silent after their first datagrams. A table that is too small would evict them first.
const QUIET_PORTS: Range<u16> = 10_000..10_050;
/// Enough flows to make the tables grow, and too few to fill them.
const FIRST_PORTS: Range<u16> = 11_000..15_000;
/// More flows than a table of an idle node holds.
const LATER_PORTS: Range<u16> = 15_000..32_000;

#[test]
fn replies_find_their_clients_while_the_tables_grow() {
    in_cluster("flow-tables", 2, |lab| {
        let (ingress, backend, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
        create_app_network(ingress)?;
        ingress.netctl("service create push --network app -p 7000/udp")?.ok()?;
        backend.attach("push", "app", Some("push"))?;
        let server = bind_in(backend, Some("push"), "0.0.0.0:7000")?;
        known(lab, "push", 1)?;
        let published: SocketAddr = ingress.at(7000).parse()?;
        wait_until_published(client, published, &server)?;

        let idle_memory = bpf_memory(backend)?;
        let mut quiet = Vec::new();
        for port in QUIET_PORTS {
            let socket = bind_in(client, None, &format!("0.0.0.0:{port}"))?;
            let seen = open_flow(&socket, published, &server)?;
            quiet.push((socket, seen));
        }
        let push_to_quiet_clients = || {
            for (socket, seen) in &quiet {
                server.send_to(b"news", seen)?;
                let (_, from) = socket.recv_from(&mut [0; 8]).context("a reply is lost")?;
                ensure!(from == published, "a reply comes from {from}");
            }
            Ok(())
        };

        open_flows(client, FIRST_PORTS, published, &server)?;
        let began = std::time::Instant::now();
        while bpf_memory(backend)? < idle_memory + (1 << 20) {
            ensure!(began.elapsed() < LIMIT, "the tables do not grow");
            push_to_quiet_clients()?;
        }

        open_flows(client, LATER_PORTS, published, &server)?;
        push_to_quiet_clients()?;
        no_problems(backend, LIMIT)
    });
}

fn wait_until_published(client: &Host, published: SocketAddr, server: &UdpSocket) -> anyhow::Result<()> {
    let timeout = server.read_timeout()?;
    server.set_read_timeout(Some(Duration::from_millis(500)))?;
    eventually("the port to lead to the server", LIMIT, || {
        bind_in(client, None, "0.0.0.0:0")?.send_to(b"probe", published)?;
        Ok(server.recv(&mut [0; 8]).is_ok())
    })?;
    while server.recv(&mut [0; 8]).is_ok() {}
    Ok(server.set_read_timeout(timeout)?)
}

fn open_flows(client: &Host, ports: Range<u16>, published: SocketAddr, server: &UdpSocket) -> anyhow::Result<()> {
    let server = server.try_clone()?;
    open_in(client, None, "0.0.0.0:0", move |any: SocketAddr| {
        for port in ports {
            let socket = UdpSocket::bind((any.ip(), port))?;
            socket.set_read_timeout(server.read_timeout()?)?;
            open_flow(&socket, published, &server)?;
        }
        Ok(())
    })
}

/// Sends a request, its reply and another request, which establishes the flow. Returns the client as the server sees it.
fn open_flow(client: &UdpSocket, published: SocketAddr, server: &UdpSocket) -> std::io::Result<SocketAddr> {
    client.send_to(b"hello", published)?;
    let (_, seen) = server.recv_from(&mut [0; 8])?;
    server.send_to(b"welcome", seen)?;
    client.recv(&mut [0; 8])?;
    client.send_to(b"thanks", published)?;
    server.recv(&mut [0; 8])?;
    Ok(seen)
}
