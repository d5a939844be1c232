//! Tests the flows to a VIP's port while its backend begins or ceases to keep that port.

use std::{
    net::{SocketAddr, TcpStream},
    os::fd::AsFd as _,
};

use ebpf_abi::{SVC_TARGETS, TARGET_HERE, TARGET_KEPT_AT_VIP, TargetKey, TargetVal};

use super::{
    detached::REDIRECT,
    lab::{Lab, TARGET, VNI, addr, vip4, vip6},
    packets::{ACK, SYN, Spec, TCP, UDP, checksum},
    traffic::{exchange, serve},
    world::{both_tunnels, isolated},
};
use crate::bpf::{
    Hook,
    test_run::{self, PacketOrigin},
};

/// The port that the lab's VIPs translate to [`TARGET`].
const PUBLISHED: u16 = 80;
const ICMP: u8 = 1;
const SCTP: u8 = 132;
/// Offsets in a frame with IPv4.
const IP_HEADER: usize = 14;
const TRANSPORT_HEADER: usize = 34;

/// Writes the maps as netd does when all backends open or close a listener on [`PUBLISHED`].
fn set_kept(lab: &mut Lab<'_>, is_kept: bool) {
    let target = TargetVal {
        tport: TARGET.to_be(),
        flags: if is_kept { TARGET_KEPT_AT_VIP } else { 0 },
    };

    for task in lab.tasks.iter().filter(|task| task.backend) {
        let path = &mut lab.nodes[task.node].path;
        for proto in [TCP, UDP, SCTP].map(u16::from) {
            for address in [task.v4.into(), task.v6.into()] {
                let mut key = TargetKey {
                    addr: addr(address),
                    vni: VNI,
                    port: PUBLISHED.to_be(),
                    proto,
                };
                path.targets.upsert(key, target).unwrap();

                key.proto |= TARGET_HERE;
                if is_kept {
                    path.targets.upsert(key, target).unwrap();
                } else {
                    path.targets.remove(&key).unwrap();
                }
            }

            for (mut key, mut service) in path.services.get_all().clone() {
                if key.port == PUBLISHED.to_be() {
                    key.proto = proto;
                    service.flags = if is_kept { SVC_TARGETS } else { 0 };
                    path.services.upsert(key, service).unwrap();
                }
            }
        }
    }
}

fn port_of_new_flows(is_kept: bool) -> u16 {
    if is_kept { PUBLISHED } else { TARGET }
}

/// Builds a packet from the task `a2`. With SCTP, [`SYN`] stands for an INIT.
fn build_request(proto: u8, client_port: u16, to: SocketAddr, flags: u8) -> Vec<u8> {
    let spec = Spec {
        flags,
        payload: 32,
        ..Spec::new(
            if proto == SCTP { UDP } else { proto },
            &format!("10.77.1.3:{client_port}"),
            &to.to_string(),
        )
    };
    let mut frame = spec.build();
    if proto == SCTP {
        let verification_tag = u32::from(flags != SYN);
        frame[TRANSPORT_HEADER + 4..][..4].copy_from_slice(&verification_tag.to_be_bytes());
        finish_ip_header(&mut frame, SCTP);
    }
    frame
}

/// Writes the length, the protocol and the checksum.
fn finish_ip_header(frame: &mut [u8], proto: u8) {
    let length = (frame.len() - IP_HEADER) as u16;
    let header = &mut frame[IP_HEADER..TRANSPORT_HEADER];
    header[2..4].copy_from_slice(&length.to_be_bytes());
    header[9..12].copy_from_slice(&[proto, 0, 0]);
    let sum = checksum(header, 0);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
}

/// Runs the hook of the task `a2`, and returns the frame that it passes on.
fn run_hook(lab: &Lab<'_>, mut frame: Vec<u8>) -> Vec<u8> {
    let client = lab.task("a2");
    frame[6..12].copy_from_slice(client.mac.map(u16::to_ne_bytes).as_flattened());
    let origin = PacketOrigin {
        ifindex: client.ifindex,
        gso_size: 0,
    };

    let program = lab.nodes[0].path.programs[&Hook::Endpoint].fd().unwrap();
    let (verdict, frame, _) = lab
        .world
        .within("a", || test_run::run(program.as_fd(), &frame, origin, 1).unwrap());
    assert_eq!(verdict, REDIRECT, "{}", lab.said());
    frame
}

fn read_ports(header: &[u8]) -> (u16, u16) {
    (
        u16::from_be_bytes([header[0], header[1]]),
        u16::from_be_bytes([header[2], header[3]]),
    )
}

/// Sends a packet to the VIP of `a1`, and returns the source and destination ports with which it arrives.
fn send_to_vip(lab: &Lab<'_>, proto: u8, client_port: u16, flags: u8) -> (u16, u16) {
    let request = build_request(proto, client_port, (vip4(11), PUBLISHED).into(), flags);
    read_ports(&run_hook(lab, request)[TRANSPORT_HEADER..])
}

#[test]
fn open_connections_survive_a_change_in_either_direction() {
    both_tunnels(|world| {
        let mut lab = Lab::new(world);
        for backend in ["a1", "b1"] {
            serve(world, backend, PUBLISHED);
            serve(world, backend, TARGET);
        }

        for is_kept in [true, false] {
            // The backend is the client itself, on its node, or on another node.
            let mut connections = Vec::new();
            for client in ["a1", "a2"] {
                for vip in [vip4(11), vip6(11), vip4(12), vip6(12)] {
                    let stream = world.within(client, || TcpStream::connect((vip, PUBLISHED)).unwrap());
                    connections.push((client, vip, stream));
                }
            }

            set_kept(&mut lab, is_kept);
            for (client, vip, stream) in connections {
                let result = exchange(stream, 100_000);
                assert!(result.is_ok(), "{client} to {vip}, kept {is_kept}: {result:?}");
            }
        }
    });
}

#[test]
fn each_connection_from_one_client_port_stays_where_it_began() {
    const CLIENT_PORT: u16 = 40_000;
    const COLLIDING_PORT: u16 = 40_001;

    isolated(|world| {
        let mut lab = Lab::new(world);
        for proto in [TCP, SCTP] {
            // These direct flows make the flows through the VIP move to another client port.
            for port in [PUBLISHED, TARGET] {
                let backend = (lab.task("a1").v4, port).into();
                run_hook(&lab, build_request(proto, COLLIDING_PORT, backend, SYN));
            }

            for client_port in [CLIENT_PORT, COLLIDING_PORT] {
                // Each connection finds the entries that its predecessors have left.
                for began_kept in [false, true, false, true] {
                    let case = format!("protocol {proto}, from {client_port}, began kept {began_kept}");
                    set_kept(&mut lab, began_kept);
                    let first = send_to_vip(&lab, proto, client_port, SYN);
                    assert_eq!(first.0 == client_port, client_port == CLIENT_PORT, "{case}");
                    assert_eq!(first.1, port_of_new_flows(began_kept), "{case}");

                    for is_kept in [true, false, true] {
                        set_kept(&mut lab, is_kept);
                        assert_eq!(send_to_vip(&lab, proto, client_port, ACK), first, "{case}");
                    }
                }
            }
        }
    });
}

#[test]
fn a_udp_flow_follows_the_listener() {
    isolated(|world| {
        let mut lab = Lab::new(world);
        for is_kept in [false, true, false] {
            set_kept(&mut lab, is_kept);
            assert_eq!(send_to_vip(&lab, UDP, 40_000, 0), (40_000, port_of_new_flows(is_kept)));
        }
    });
}

#[test]
fn an_icmp_error_quotes_the_port_at_which_its_connection_began() {
    /// "Fragmentation needed", with an MTU of 1280.
    const ICMP_HEADER: [u8; 8] = [3, 4, 0, 0, 0, 0, 5, 0];

    isolated(|world| {
        let mut lab = Lab::new(world);
        let reply = Spec::new(TCP, "10.77.0.11:80", "10.77.1.3:40000").build();
        let mut error = build_request(UDP, 40_000, (vip4(11), PUBLISHED).into(), 0);
        error.truncate(TRANSPORT_HEADER);
        error.extend(ICMP_HEADER);
        let quoted_ports = error.len() + TRANSPORT_HEADER - IP_HEADER;
        error.extend(&reply[IP_HEADER..]);
        finish_ip_header(&mut error, ICMP);

        for began_kept in [false, true, false] {
            set_kept(&mut lab, began_kept);
            send_to_vip(&lab, TCP, 40_000, SYN);
            for is_kept in [true, false] {
                set_kept(&mut lab, is_kept);
                let translated = run_hook(&lab, error.clone());
                assert_eq!(
                    read_ports(&translated[quoted_ports..]),
                    (port_of_new_flows(began_kept), 40_000)
                );
            }
        }
    });
}
