//! The kernel's WireGuard between two namespaces, whose sockets share one loopback.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::Path,
    time::{Duration, Instant},
};

use model::encryption::WireguardKey;
use overlay::wireguard::{ObservedWireguard, WantedPeer, WantedWireguard, plan};

use super::*;
use crate::{
    netns::{self, Netns},
    testing::{Folder, hear},
};

/// The pairs of RFC 7748 6.1, with the private keys clamped.
const KEYS: [[&str; 2]; 2] = [
    [
        "70076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c6a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ],
    [
        "58ab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e06b",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ],
];
const MTU: u32 = 1420;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The offset of the last byte of the source MAC, behind VXLAN's header and the destination MAC.
const SOURCE_MAC_LAST_BYTE: usize = 8 + 6 + 5;
/// That byte in the MAC of the sending node, and in the MAC of another one.
const OWN_ID: u8 = 1;
const FORGED_ID: u8 = 3;

fn address(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, node + 1)
}

fn wanted(node: u8, loopback: &str) -> WantedWireguard {
    let other = 1 - node;
    let peer = WantedPeer {
        address: address(other),
        endpoint: Some(SocketAddr::new(loopback.parse().unwrap(), 7000 + u16::from(other))),
        answers: false,
        keepalive: 0,
    };
    WantedWireguard {
        private_key: KEYS[usize::from(node)][0].parse().unwrap(),
        port: 7000 + u16::from(node),
        peers: [(KEYS[usize::from(other)][1].parse().unwrap(), peer)].into(),
    }
}

/// Returns the number of writes, and the device as it was before them.
fn reconcile_device(
    path: &Path,
    node: u8,
    wanted: &WantedWireguard,
) -> Result<(u64, ObservedWireguard), WireguardError> {
    let mut namespace = TunnelNamespace::open(path)?;
    let device = namespace.ensure_device()?;
    let observed = namespace.observe(&device)?;
    namespace.apply(&device, &plan(wanted, &observed), wanted.port)?;
    namespace.bring_up(&device, address(node), MTU, wanted.port)?;
    Ok((namespace.writes, observed))
}

#[test]
#[ignore = "lane kernel61"]
fn peers_shake_hands_and_send_only_under_their_own_mac() {
    for loopback in ["127.0.0.1", "::1"] {
        let folder = Folder::new("wireguard-pair");
        let paths = ["a", "b"].map(|name| folder.path().join(name));
        netns::run_in_new(|| {
            check_available().unwrap();
            for (node, path) in (0..).zip(&paths) {
                reconcile_device(path, node, &wanted(node, loopback)).unwrap();
            }
            let echo = TunnelNamespace::open(&paths[0]).unwrap().echo_socket().unwrap();
            echo.send(address(1), MTU);
            let began = Instant::now();
            let reply = EchoReply {
                from: address(1),
                size: MTU,
            };
            while echo.replies() != [reply] {
                assert!(began.elapsed() < TIMEOUT, "no reply over {loopback}");
                std::thread::sleep(Duration::from_millis(20));
            }
            let (writes, observed) = reconcile_device(&paths[0], 0, &wanted(0, loopback)).unwrap();
            assert_eq!(writes, 0);
            assert!(observed.peers.values().all(|peer| peer.last_handshake > 0));

            let bind = || UdpSocket::bind("0.0.0.0:4789").unwrap();
            let [from, to] = paths
                .each_ref()
                .map(|path| netns::run_in(&Netns::open(path).unwrap(), bind).unwrap());
            to.set_read_timeout(Some(TIMEOUT)).unwrap();
            for size in [100, 3000] {
                let mut frame = vec![0; size];
                for id_in_mac in [FORGED_ID, OWN_ID] {
                    frame[SOURCE_MAC_LAST_BYTE] = id_in_mac;
                    from.send_to(&frame, (address(1), 4789)).unwrap();
                }
                assert_eq!(hear(&to, &mut frame).unwrap().0, size);
                assert_eq!(
                    frame[SOURCE_MAC_LAST_BYTE], OWN_ID,
                    "a frame of {size} bytes passed under another node's MAC"
                );
            }
        })
        .unwrap();
    }
}

#[test]
#[ignore = "lane kernel61"]
fn a_port_in_use_is_reported_and_many_peers_are_added_and_removed() {
    let folder = Folder::new("wireguard-peers");
    let path = folder.path().join("tunnel");
    netns::run_in_new(|| {
        let few = wanted(0, "127.0.0.1");
        let holder = UdpSocket::bind(("0.0.0.0", few.port)).unwrap();
        assert!(matches!(
            reconcile_device(&path, 0, &few),
            Err(WireguardError::PortHeld(7000))
        ));
        drop(holder);
        // More than one message of a dump holds.
        let mut many = few.clone();
        for n in 2..250 {
            many.peers.insert(
                WireguardKey([n; 32]),
                WantedPeer {
                    address: address(n),
                    endpoint: None,
                    answers: false,
                    keepalive: 25,
                },
            );
        }
        for wanted in [&many, &few] {
            reconcile_device(&path, 0, wanted).unwrap();
            let (writes, observed) = reconcile_device(&path, 0, wanted).unwrap();
            assert_eq!((writes, observed.peers.len()), (0, wanted.peers.len()));
        }
        assert_eq!([remove(&path).unwrap(), remove(&path).unwrap()], [1, 0]);
        UdpSocket::bind(("0.0.0.0", few.port)).unwrap();
    })
    .unwrap();
}
