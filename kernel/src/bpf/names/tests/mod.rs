//! The DNS program with real sockets, in namespaces of the test's own.

mod allocations;
mod lifecycle;
mod same_answers;

use std::{sync::Arc, time::Duration};

use dns::{NameTable, View, kernel_table::KernelTable};
use model::{
    EndpointRow, EndpointState, Intent,
    intent::{Network, Service, Vip},
};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use super::*;
use crate::{netns::run_in_new, testing::hear};

const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
const PINS: &str = "/sys/fs/bpf/names";
const NETWORKS: [&str; 3] = ["app", "db", "web"];

/// Runs a test with its own loopback and bpffs.
fn isolated(test: impl FnOnce(NameProgram, &Netns) + Send) {
    run_in_new(|| {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none: Option<&str> = None;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("bpf"), "/sys/fs/bpf", Some("bpf"), MsFlags::empty(), none).unwrap();
        test(open(), &Netns::current().unwrap());
    })
    .unwrap();
}

fn open() -> NameProgram {
    NameProgram::open(PINS.as_ref()).unwrap_or_else(|e| panic!("{e}"))
}

fn vni(network: usize) -> Vni {
    (Vni::FIRST + network as u32).try_into().unwrap()
}

/// The last network is internal and has no IPv6.
fn network(n: usize) -> Network {
    Network {
        vni: vni(n),
        subnet: format!("10.{n}.0.0/16").parse().unwrap(),
        subnet6: (n < 2).then(|| format!("fd00:1:2:{n}::/64").parse().unwrap()),
        further_subnets: Vec::new(),
        internal: n == 2,
        mtu: None,
    }
}

fn service(offset: u32, networks: &[usize]) -> Service {
    let mut service = Service::default();
    for n in networks {
        let (v4, v6) = (network(*n).v4(offset), network(*n).v6(offset));
        service.vips.insert(NETWORKS[*n].parse().unwrap(), Vip { v4, v6 });
    }
    service
}

fn endpoint(n: usize, offset: u32, service: &str, slot: u32) -> EndpointRow {
    EndpointRow {
        vni: vni(n),
        v4: Some(network(n).v4(offset)),
        v6: network(n).v6(offset),
        mac: model::Mac([2; 6]),
        service: service.parse().ok(),
        slot: Some(slot),
        state: EndpointState::Ready,
        listening: vec![],
        ipv4_only: false,
        ipv4_ports: Default::default(),
        awaits_ack: false,
        probe_key: None,
        namespace_fault: None,
        unlisted_ports: Vec::new(),
        has_bound_target: false,
        is_beside_gateway: false,
        has_served: false,
        extras: Default::default(),
    }
}

fn table<'a>(services: impl IntoIterator<Item = (&'a str, Service)>, endpoints: &[EndpointRow]) -> KernelTable {
    let mut intent = Intent::default();
    for (n, name) in NETWORKS.iter().enumerate() {
        intent.networks.insert(name.parse().unwrap(), network(n));
    }
    for (name, service) in services {
        intent.services.insert(name.parse().unwrap(), service);
    }
    KernelTable {
        services_only: false,
        names: Arc::new(NameTable::new(&intent, endpoints)),
        networks: (0..NETWORKS.len()).map(vni).collect(),
    }
}

fn view(networks: &[usize]) -> NamespaceView {
    NamespaceView {
        address: *SERVER.ip(),
        any_port: false,
        networks: networks.iter().copied().map(vni).collect(),
    }
}

fn query(name: &str, qtype: u16) -> Vec<u8> {
    let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').chain([""]) {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([qtype, 1].into_iter().flat_map(u16::to_be_bytes));
    query
}

fn client() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket.connect(SERVER).unwrap();
    socket
}

fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    let mut buffer = [0; 1024];
    let (len, _) = hear(socket, &mut buffer)?;
    Ok(buffer[..len].to_vec())
}

/// Returns the kernel's reply, or `None` if the query reached the listener unchanged.
fn exchange(client: &UdpSocket, listener: &UdpSocket, query: &[u8]) -> Option<Vec<u8>> {
    use nix::poll::{PollFd, PollFlags, poll};
    client.send(query).unwrap();
    let mut sockets = [client, listener].map(|s| PollFd::new(s.as_fd(), PollFlags::POLLIN));
    while poll(&mut sockets, 10_000u16).is_err() {}
    if sockets[1].any().unwrap() {
        assert_eq!(receive(listener).unwrap(), query);
        return None;
    }
    Some(receive(client).unwrap())
}
