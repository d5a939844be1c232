//! Tests which senders a network's VXLAN device accepts, and the return path of replies.

use mesh::{
    ipvs::{
        Dest, DestKey, Family, Forward, IpvsService, IpvsTable, IpvsTimeouts, SchedFlags, Scheduler, ServiceKey,
        Target, mark_of, plan,
    },
    rules::{Destination, HostNetwork, HostRules, SandboxRules, Transport},
};

use super::*;
use crate::{firewall::Firewall, ipvs::Ipvs};

#[test]
#[ignore = "needs the tc filters of IPVS: cargo xtask test --lane ipvs"]
fn members_alone_may_send() {
    assert!(*CLASSIFIERS, "this kernel lacks the tc filters");
    let c = Cluster::new("routed-members");
    let a = c.task("a");
    // Hosts 2 and 3 only send frames that the test crafts.
    let mut d = c.desired(1, &[("a", 4096, 5)]);
    c.settle(1, &d);
    let senders = [Member::new(&c, 2), Member::new(&c, 3)];
    let server = socket(&a, "10.77.16.5:700");
    let (me, task) = (MACS[1], [10, 77, 16, 5]);
    let send = |mac, source, text| {
        let sender = senders.iter().find(|sender| sender.mac == mac).unwrap();
        sender
            .at
            .send_to(&frame(mac, me, source, task, text), "198.18.0.1:4789")
            .unwrap()
    };
    let theirs = [10, 77, 16, 21];
    let borrowed = frame(MACS[2], me, theirs, task, 0);
    senders[1].at.send_to(&borrowed, "198.18.0.1:4789").unwrap();
    // Further senders: a non-member, then a member using another member's address, its network's, and its own.
    send(MACS[3], theirs, 1);
    send(MACS[2], [10, 77, 16, 6], 2);
    send(MACS[2], [10, 77, 0, 1], 3);
    send(MACS[2], theirs, 4);
    let mut text = [0; 8];
    let (n, from) = hear(&server, &mut text).unwrap();
    assert_eq!(
        (&text[..n], from.ip().to_string().as_str()),
        (&[4u8][..], "10.77.16.21")
    );
    send(MACS[2], [10, 77, 99, 9], 5);
    assert_eq!(hear(&server, &mut text).unwrap().0, 1);
    assert_eq!(text[0], 5, "a single address of its own");
    // Once it is a member, external traffic that it forwards is accepted, but only at published targets.
    d.remotes.insert(NodeId(3), third());
    c.settle(1, &d);
    publish(&c, 701);
    send(MACS[3], [203, 0, 113, 9], 66);
    send(MACS[2], theirs, 9);
    assert_eq!((hear(&server, &mut text).unwrap().0, text[0]), (1, 9));
    publish(&c, 700);
    send(MACS[3], [203, 0, 113, 9], 6);
    let (_, from) = hear(&server, &mut text).unwrap();
    assert_eq!((text[0], from), (6, "203.0.113.9:12345".parse().unwrap()));
    d.remotes.remove(&NodeId(3));
    c.settle(1, &d);
    send(MACS[3], [203, 0, 113, 9], 7);
    send(MACS[2], theirs, 8);
    assert_eq!(hear(&server, &mut text).unwrap().0, 1);
    assert_eq!(text[0], 8);
    // The next round restores deleted filters.
    let mut sandbox = c.in_sandbox(1, 4096);
    let index = index_of(&mut sandbox, "nx4096");
    let seen = sandbox.classifiers(index, &|_| None).unwrap();
    let removals: Vec<_> = seen
        .iter()
        .map(|s| crate::rtnl::tc::delete(index, s.hook, s.priority, s.handle))
        .collect();
    sandbox.execute_all(&removals).unwrap();
    let round = c.settle(1, &d);
    assert_eq!(round.report.done, seen.len());
}

#[test]
#[ignore = "needs the tc filters of IPVS: cargo xtask test --lane ipvs"]
fn the_shortcut_needs_no_route_and_stays_in_its_network() {
    assert!(*CLASSIFIERS, "this kernel lacks the tc filters");
    let c = Cluster::new("routed-shortcut");
    let (a, neighbour, stranger) = (c.task("a"), c.task("neighbour"), c.task("stranger"));
    let tasks = [("a", 4096, 5), ("neighbour", 4096, 6), ("stranger", 4097, 5)];
    c.settle(1, &c.desired(1, &tasks));
    publish(&c, 700);
    let (second, server) = (Member::new(&c, 2), socket(&a, "10.77.16.5:700"));
    let sandbox = Netns::open(&c.sandbox(1, 4096)).unwrap();
    let forward = |on| netns::run_in(&sandbox, || crate::sysctl::set("net/ipv4/ip_forward", on).unwrap()).unwrap();
    forward("0");
    second.brings(&server, 1);

    // The flow's next packet, in the tunnel of another network.
    let mut astray = frame(second.mac, MACS[1], [203, 0, 113, 9], [10, 77, 16, 5], 2);
    astray[4..8].copy_from_slice(&(4097u32 << 8).to_be_bytes());
    second.at.send_to(&astray, "198.18.0.1:4789").unwrap();
    for (liar, device) in [(&neighbour, "eth0"), (&stranger, "eth1")] {
        set_up(liar, device, &["10.77.16.5/32"], None);
        socket(liar, "10.77.16.5:700")
            .send_to(b"a lie", "203.0.113.9:12345")
            .unwrap();
    }
    second.brings(&server, 3);

    // The filters and routes carry on the same flow.
    forward("1");
    c.flows[&1].lock().unwrap().set_shortcuts(&Default::default()).unwrap();
    assert_eq!(second.brings(&server, 4), 12345);
}

/// Makes this UDP port of task `a` the only target on host 1.
fn publish(c: &Cluster, port: u16) {
    let target = Target {
        address: ip("10.77.16.5"),
        proto: model::Proto::Udp,
        port,
    };
    let mut flows = c.flows[&1].lock().unwrap();
    flows.set_targets(&[(target, 300)].into()).unwrap();
    assert_eq!(flows.set_targets(&[(target, 300)].into()).unwrap(), 0);
}

/// A member without a task.
fn third() -> RemoteNode {
    RemoteNode {
        vtep: vtep(3),
        mac: MACS[3],
        blocks: Default::default(),
        singles: Default::default(),
    }
}

/// A simulated node that sends and receives tunnel packets.
struct Member {
    mac: Mac,
    at: UdpSocket,
}

impl Member {
    fn new(c: &Cluster, n: u8) -> Self {
        let at = socket(&c.hosts[&n], &format!("198.18.0.{n}:4789"));
        at.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let mac = MACS[usize::from(n)];
        Member { mac, at }
    }

    /// Forwards a client's datagram, checks the reply, and returns the port that the task saw.
    fn brings(&self, server: &UdpSocket, text: u8) -> u16 {
        let packet = frame(self.mac, MACS[1], [203, 0, 113, 9], [10, 77, 16, 5], text);
        self.at.send_to(&packet, "198.18.0.1:4789").unwrap();
        let port = answer(server, text);
        let mut back = [0; 256];
        let (n, _) = hear(&self.at, &mut back).unwrap();
        let inner = &back[8..n];
        assert_eq!((&inner[..6], &inner[6..12]), (&self.mac.0[..], &MACS[1].0[..]));
        // The reply has the task's own address: the ingress node would translate it.
        assert_eq!(
            (&inner[26..30], &inner[30..34]),
            (&[10, 77, 16, 5][..], &[203, 0, 113, 9][..])
        );
        assert_eq!(inner[34..38], [0x02, 0xbc, 0x30, 0x39]);
        assert_eq!(inner[42], text + 100);
        port
    }
}

/// Receives `text` as the task and replies with `text + 100`. Returns the client's port.
fn answer(server: &UdpSocket, text: u8) -> u16 {
    let mut heard = [0; 8];
    let (n, from) = hear(server, &mut heard).unwrap();
    assert_eq!((&heard[..n], from.ip()), (&[text][..], ip("203.0.113.9")));
    server.send_to(&[text + 100], from).unwrap();
    from.port()
}

/// A client uses one port through two nodes that have no task, and through the task's own node.
#[test]
#[ignore = "needs the tc filters of IPVS: cargo xtask test --lane ipvs"]
fn each_ingress_node_has_its_own_flow() {
    assert!(*CLASSIFIERS, "this kernel lacks the tc filters");
    let c = Cluster::new("routed-last");
    let a = c.task("a");
    let mut d = c.desired(1, &[("a", 4096, 5)]);
    d.remotes.insert(NodeId(3), third());
    c.settle(1, &d);
    publish(&c, 700);
    let sandbox = Netns::open(&c.sandbox(1, 4096)).unwrap();
    let (vip, mark) = (ip("10.77.0.1"), mark_of(1).unwrap());
    let destination = Destination {
        address: vip,
        transport: Transport::Udp,
        port: Some(80),
    };
    let rules = SandboxRules {
        prefix: "nv".to_owned(),
        up: "nvup".to_owned(),
        is_vacant: false,
        ranges: Default::default(),
        kept: Default::default(),
        marks: [(destination, mark)].into(),
    };
    Firewall::open(&sandbox).unwrap().apply(&rules.rules()).unwrap();
    let server = socket(&a, "10.77.16.5:700");
    server.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let (second, third) = (Member::new(&c, 2), Member::new(&c, 3));
    let ports = [second.brings(&server, 1), third.brings(&server, 2)];
    assert!(ports[0] == 12345 && ports[1] != 12345, "{ports:?}");

    netns::run_in(&sandbox, || {
        let mut ipvs = Ipvs::open().unwrap();
        let key = ServiceKey::by_mark(mark, Family::V4);
        let dest = DestKey {
            address: ip("10.77.16.5"),
            port: 700,
        };
        let weight = Dest {
            weight: 1,
            forward: Forward::Masquerade,
        };
        let service = IpvsService {
            scheduler: Scheduler::Rr,
            flags: SchedFlags::default(),
            timeout: 0,
            dests: [(dest, weight)].into(),
        };
        let wanted = IpvsTable {
            services: [(key, service)].into(),
            timeouts: IpvsTimeouts::default(),
        };
        let seen = ipvs.observe().unwrap();
        let report = ipvs.apply(&plan(&seen, &wanted));
        assert!(report.failed.is_empty(), "{:?}", report.failed.first());
    })
    .unwrap();
    set_up(&c.hosts[&1], "lo", &["203.0.113.9/32"], None);
    let client = socket(&c.hosts[&1], "203.0.113.9:12345");
    client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    for text in [10, 20, 30] {
        client.send_to(&[text], "10.77.0.1:80").unwrap();
        assert!(!ports.contains(&answer(&server, text)));
        let mut back = [0; 8];
        let (n, from) = hear(&client, &mut back).unwrap();
        assert_eq!((&back[..n], from), (&[text + 100][..], "10.77.0.1:80".parse().unwrap()));
        assert_eq!(
            [second.brings(&server, text + 1), third.brings(&server, text + 2)],
            ports
        );
    }

    // Hairpin traffic passes through the host, which gives it another source.
    let host = HostRules {
        nat64_device: None,
        open_link_local: Default::default(),
        link_local_resolvers: Default::default(),
        closed_metadata: Default::default(),
        forwarding: Default::default(),
        proxy: None,
        egress: Default::default(),
        tunnel: Some((ip("198.18.0.1"), 4789)),
        tunnel_device: None,
        wireguard: None,
        members: [ip("198.18.0.2"), ip("198.18.0.3")].into(),
        prefix: "nvh".to_owned(),
        claimed: Vec::new(),
        networks: [HostNetwork {
            hairpin_sources: vec![ip("10.77.0.0")],
            mtu: 1450,
            device: "nvh4096".to_owned(),
            pools: vec!["10.77.0.0/16".parse().unwrap()],
            outside: true,
        }]
        .into(),
        v4: Some([198, 18, 0, 1].into()),
        v6: None,
        ranges: Default::default(),
        published: Default::default(),
        answers: Default::default(),
        addresses: Default::default(),
    };
    Firewall::open(&c.hosts[&1]).unwrap().apply(&host.rules()).unwrap();
    let own = socket(&a, "10.77.16.5:888");
    own.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    own.send_to(&[40], "10.77.0.1:80").unwrap();
    let mut heard = [0; 8];
    let (n, from) = hear(&server, &mut heard).unwrap();
    assert_eq!((&heard[..n], from.ip()), (&[40][..], ip("10.77.0.0")));
    server.send_to(&[140], from).unwrap();
    let (n, from) = hear(&own, &mut heard).unwrap();
    assert_eq!((&heard[..n], from), (&[140][..], "10.77.0.1:80".parse().unwrap()));

    // Fragmented in both directions.
    let fresh = socket(&c.hosts[&1], "203.0.113.9:12346");
    for (text, by) in [(1, None), (2, Some(&third)), (3, None)] {
        let large = [text; 3000];
        let mut whole = [0; 4000];
        let Some(by) = by else {
            fresh.send_to(&large, "10.77.0.1:80").unwrap();
            let (n, from) = hear(&server, &mut whole).unwrap();
            assert_eq!((n, from), (3000, fresh.local_addr().unwrap()));
            server.send_to(&large, from).unwrap();
            let (n, from) = hear(&fresh, &mut whole).unwrap();
            assert_eq!((&whole[..n], from), (&large[..], "10.77.0.1:80".parse().unwrap()));
            continue;
        };
        let packet = frame(by.mac, MACS[1], [203, 0, 113, 9], [10, 77, 16, 5], text);
        by.at.send_to(&packet, "198.18.0.1:4789").unwrap();
        let (_, from) = hear(&server, &mut whole).unwrap();
        server.send_to(&large, from).unwrap();
        // The MTU is 1450; UDP takes 8 bytes and IP 20.
        let mut came = 0;
        while came < 3008 {
            let (n, _) = hear(&by.at, &mut whole).unwrap();
            assert_eq!(&whole[8..14], &by.mac.0[..]);
            came += n - 8 - 14 - 20;
        }
        assert_eq!(came, 3008);
    }

    // A reply with a foreign source is not forwarded, whatever its connection.
    set_up(&a, "eth0", &["10.77.16.6/32"], None);
    let liar = socket(&a, "10.77.16.6:700");
    liar.send_to(b"a lie", "203.0.113.9:12345").unwrap();
    assert_eq!(second.brings(&server, 77), 12345, "the lie was not heard");
}

fn ip(a: &str) -> IpAddr {
    a.parse().unwrap()
}
