//! The tables of flows on a node that was idle grow under load, and no packet is lost meanwhile.

use std::{
    net::{SocketAddr, UdpSocket},
    ops::Range,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use tests::{costs::bpf_memory, create_app_network, in_cluster, known, no_problems};

use crate::stale_flows::kept_socket::{bind_in, open_in};

const LIMIT: Duration = Duration::from_secs(120);
/// The clients that stay silent after their first datagrams. A table that is too small would evict them first.
const QUIET_PORTS: Range<u16> = 10_000..10_050;
/// The clients that get datagrams throughout the growth.
const ACTIVE_PORTS: Range<u16> = 10_100..10_110;
const PUSH_INTERVAL: Duration = Duration::from_millis(2);
/// Enough flows to make the tables grow, and too few to fill them.
const FIRST_PORTS: Range<u16> = 11_000..15_000;
/// Less than one table gains, also by the low estimate of kernels before 6.4.
const LEAST_GROWTH_BYTES: u64 = 512 << 10;
/// More flows than the table of an idle node holds on IPVS.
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
        let quiet = Subscribers::open(client, QUIET_PORTS, published, &server)?;
        let active = Subscribers::open(client, ACTIVE_PORTS, published, &server)?;

        let open_all_flows = || {
            open_flows(client, FIRST_PORTS, published, &server)?;
            eventually("the tables to grow", LIMIT, || {
                Ok(bpf_memory(backend)? > idle_memory + LEAST_GROWTH_BYTES)
            })?;
            open_flows(client, LATER_PORTS, published, &server)
        };
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let pusher = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    active.push_news(&server)?;
                    thread::sleep(PUSH_INTERVAL);
                }
                anyhow::Ok(())
            });
            let opened = open_all_flows();
            is_done.store(true, Ordering::Relaxed);
            pusher.join().expect("the pusher does not panic").and(opened)
        })?;

        quiet.push_news(&server).context("the quiet clients")?;
        no_problems(backend, LIMIT)
    });
}

/// Clients to which the server sends unasked. Only their flows' entries lead those datagrams back.
struct Subscribers {
    /// Each client's socket, and its address as the server sees it.
    clients: Vec<(UdpSocket, SocketAddr)>,
    published: SocketAddr,
}

impl Subscribers {
    fn open(host: &Host, ports: Range<u16>, published: SocketAddr, server: &UdpSocket) -> anyhow::Result<Self> {
        let mut clients = Vec::new();
        for port in ports {
            let socket = bind_in(host, None, &format!("0.0.0.0:{port}"))?;
            let seen = open_flow(&socket, published, server)?;
            clients.push((socket, seen));
        }
        Ok(Subscribers { clients, published })
    }

    fn push_news(&self, server: &UdpSocket) -> anyhow::Result<()> {
        for (socket, seen) in &self.clients {
            server.send_to(b"news", seen)?;
            let (_, from) = socket.recv_from(&mut [0; 8]).context("a datagram is lost")?;
            ensure!(from == self.published, "a datagram comes from {from}");
        }
        Ok(())
    }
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
