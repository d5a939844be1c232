//! The policy program on crafted packets. The story `policy` has real sockets.

use std::os::fd::AsFd as _;

use ebpf_abi::{
    ipvs::FlowKey,
    policy::{AUDITED, CALL, ENFORCE, Flow, MAX_STREAMS, NO_RULE, NODES, OUT, OUTSIDE},
    port_ranges::PortBlock,
};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use super::{pins::LINKED, *};
use crate::{
    bpf::{
        batch,
        hooks::{self, AttachKind, Hook},
        sys,
        test_run::{self, PacketOrigin},
    },
    netns::run_in_new,
};

const PINS: &str = "/sys/fs/bpf/policy";
const NEXT: i32 = -1;
const DROP: i32 = 2;
/// `TC_ACT_REDIRECT`: the refusal is on its way back.
const REFUSED: i32 = 7;
const SYN: u8 = 2;
const ACK: u8 = 16;

/// The loopback stands for a task that may reach port 80 outside.
fn guarded(test: impl FnOnce(PolicyProgram) + Send) {
    run_in_new(|| {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none: Option<&str> = None;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("bpf"), "/sys/fs/bpf", Some("bpf"), MsFlags::empty(), none).unwrap();
        let mut program = PolicyProgram::open(PINS.as_ref(), PINS.as_ref()).unwrap_or_else(|e| panic!("{e}"));
        program
            .guards
            .upsert(
                1,
                Guard {
                    outward: ENFORCE,
                    ..Guard::default()
                },
            )
            .unwrap();
        sys::update(map("devices").as_fd(), &1u32, &1u32).unwrap();
        program
            .ranges
            .upsert(RangeKey::default(), Range { id: 0, zone: OUTSIDE })
            .unwrap();
        program
            .rules
            .upsert(RuleKey::new(0, OUT, OUTSIDE, PortBlock::single(6, 80u16.to_be())), 100)
            .unwrap();
        test(program);
    })
    .unwrap();
}

fn map(name: &str) -> std::os::fd::OwnedFd {
    PINNED.map(PINS.as_ref(), name).unwrap()
}

fn segment(from: u8, to: u8, flags: u8) -> Vec<u8> {
    let ip = [0x45, 0, 0, 40, 0, 1, 0, 0, 64, 6, 0, 0, 10, 1, 0, 2, 192, 0, 2, 1];
    [
        &[2; 12][..],
        &[8, 0],
        &ip,
        &[0, from, 0, to],
        &[0; 8],
        &[0x50, flags],
        &[0; 6],
    ]
    .concat()
}

fn send(frame: &[u8]) -> i32 {
    let [_, program] = PINNED.open_pair(PINS.as_ref(), LINKED).unwrap();
    test_run::run(
        program.as_fd(),
        frame,
        PacketOrigin {
            ifindex: 1,
            gso_size: 0,
        },
        1,
    )
    .unwrap()
    .0
}

#[test]
fn a_missing_device_is_not_taken_for_a_missing_feature_of_the_kernel() {
    guarded(|mut program| {
        let veth = Veth {
            outer_index: 99,
            outer_name: "nv0".to_owned(),
            sandbox: None,
            netns: "/proc/thread-self/ns/net".into(),
            interface: "eth0".to_owned(),
        };
        let guard = Guard {
            endpoint: 7,
            inward: ENFORCE,
            ..Guard::default()
        };
        let result = program.guard(guard, &veth, &[]);
        assert!(matches!(result, Err(GuardError::NoDevice(_))), "{result:?}");

        // On a kernel with tcx, the pin of the data path's link outlasts the device. Any link can stand for it.
        let [_, link_program] = PINNED.open_pair(PINS.as_ref(), LINKED).unwrap();
        if let Ok(link) = sys::attach_tcx(link_program.as_fd(), 1) {
            let pin = hooks::pin_path(PINS.as_ref(), Hook::Endpoint, veth.outer_index, AttachKind::Link);
            sys::pin(link.as_fd(), &pin).unwrap();
            let result = program.guard(guard, &veth, &[]);
            assert!(matches!(result, Err(GuardError::NoDevice(_))), "{result:?}");
        }
    });
}

#[test]
fn odd_packets_leave_no_closed_task() {
    guarded(|_| {
        let changed = |mut frame: Vec<u8>, bytes: &[(usize, u8)]| {
            bytes.iter().for_each(|(at, byte)| frame[*at] = *byte);
            frame
        };
        for (what, frame, verdict) in [
            ("an allowed port", segment(1, 80, SYN), NEXT),
            ("another port", segment(1, 81, SYN), REFUSED),
            ("the middle of an unknown stream", segment(80, 81, ACK), DROP),
            ("a later fragment alone", changed(segment(1, 80, ACK), &[(21, 9)]), DROP),
            (
                "a fragment that ends before its flags",
                changed(segment(1, 80, ACK), &[(17, 28), (20, 0x20)]),
                DROP,
            ),
            ("a first fragment", changed(segment(1, 80, ACK), &[(20, 0x20)]), NEXT),
            ("its second one", changed(segment(1, 80, ACK), &[(21, 9)]), NEXT),
            (
                "a truncated error",
                [
                    &changed(segment(1, 80, SYN), &[(23, 1), (34, 3)])[..42],
                    &segment(1, 80, SYN)[14..34],
                ]
                .concat(),
                DROP,
            ),
            ("a VLAN tag", changed(segment(1, 80, SYN), &[(12, 0x81)]), DROP),
            ("another protocol", changed(segment(1, 80, SYN), &[(23, 47)]), REFUSED),
        ] {
            assert_eq!(send(&frame), verdict, "{what}");
        }
    });
}

#[test]
fn a_task_without_modes_loses_only_its_denied_calls() {
    guarded(|mut program| {
        let guard = Guard {
            calls: ENFORCE,
            ..Guard::default()
        };
        program.guards.upsert(1, guard).unwrap();
        let node = RangeKey {
            prefix_len: 128,
            address: Addr::v4([192, 0, 2, 1]).w,
        };
        let group = 100;
        program.hosts.upsert(node, group).unwrap();
        for (peer, port, rule) in [(NODES, 81_u16, NO_RULE), (group, 82, NO_RULE), (NODES, 83, AUDITED)] {
            let key = RuleKey::new(0, CALL, peer, PortBlock::single(6, port.to_be()));
            program.rules.upsert(key, rule).unwrap();
        }
        let verdicts = [80, 81, 82, 83].map(|port| send(&segment(1, port, SYN)));
        assert_eq!(verdicts, [NEXT, REFUSED, REFUSED, NEXT]);

        let mut tiny_fragment = segment(1, 81, SYN);
        tiny_fragment[17] = 28;
        tiny_fragment[20] = 0x20;
        assert_eq!([send(&tiny_fragment), send(&tiny_fragment[..42])], [DROP, DROP]);

        program.hosts.remove(&node).unwrap();
        assert_eq!([send(&segment(1, 81, SYN)), send(&tiny_fragment)], [NEXT, NEXT]);
    });
}

#[test]
fn a_full_map_refuses_new_connections_and_keeps_the_established() {
    guarded(|program| {
        let connect = |port| {
            assert_eq!(send(&segment(port, 80, SYN)), NEXT);
            let transient = map("transient");
            batch::read_all(transient.as_fd(), |key: FlowKey, flow: Flow| {
                sys::update(transient.as_fd(), &key, &Flow { answered: 1, ..flow }).unwrap()
            })
            .unwrap();
            send(&segment(port, 80, ACK))
        };
        assert_eq!(connect(1), NEXT);
        let ended = Vec::from_iter((1..MAX_STREAMS as u32).map(|n| FlowKey {
            task: [n; 4],
            protocol: 1 << 8,
            ..FlowKey::default()
        }));
        batch::update_all(map("streams").as_fd(), &ended, &vec![Flow::default(); ended.len()])
            .1
            .unwrap();
        assert!(!program.has_full_streams().unwrap());
        assert_eq!([connect(2), send(&segment(1, 80, ACK))], [REFUSED, NEXT]);
        assert!(program.has_full_streams().unwrap());
        program.sweep(|_| None).unwrap();
        assert_eq!(connect(3), NEXT);
    });
}

/// The connection of `segment(1, 81, ..)`, which no rule allows.
fn probe_with_key(key: u8) -> Probe {
    Probe {
        from: "10.1.0.2:1".parse().unwrap(),
        to: "192.0.2.1:81".parse().unwrap(),
        key: model::row::ProbeKey([key; 16]),
    }
}

fn with_sequence(mut frame: Vec<u8>, sequence: u32) -> Vec<u8> {
    frame[38..42].copy_from_slice(&sequence.to_be_bytes());
    frame
}

fn with_data(mut frame: Vec<u8>) -> Vec<u8> {
    frame[17] += 1;
    frame.push(b'x');
    frame
}

fn counted_edges() -> usize {
    Counters::read(PINS.as_ref()).unwrap().unwrap().edges.len()
}

#[test]
fn only_an_announced_probe_leaves_a_closed_task_and_it_carries_no_data() {
    guarded(|mut program| {
        let guard = Guard {
            endpoint: 7,
            outward: ENFORCE,
            ..Guard::default()
        };
        program.guards.upsert(1, guard).unwrap();
        let probe = probe_with_key(1);
        let syn = with_sequence(segment(1, 81, SYN), probe.sequence());
        assert_eq!(send(&syn), REFUSED, "the cookie alone opens no way out");
        Counters::reset(PINS.as_ref()).unwrap();

        assert!(probe.announce(PINS.as_ref(), 8).unwrap().is_none());
        let announced = probe.announce(PINS.as_ref(), 7).unwrap().unwrap();
        assert!(!announced.has_passed());
        assert_eq!([send(&syn), send(&segment(1, 81, ACK))], [NEXT, NEXT]);
        assert!(announced.has_passed());
        assert_eq!(counted_edges(), 0);

        assert_eq!(send(&with_data(segment(1, 81, ACK))), DROP);
        assert_eq!(send(&with_data(syn)), REFUSED);
        assert_eq!(
            send(&segment(1, 81, SYN)),
            REFUSED,
            "the task's own connection from that port"
        );
    });
}

#[test]
fn the_verifier_has_little_to_do() {
    guarded(|_| {
        for program in PINNED.open_pair(PINS.as_ref(), LINKED).unwrap() {
            let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", sys::raw(program.as_fd()))).unwrap();
            // Linux before 5.16 does not tell.
            let count = info
                .lines()
                .find_map(|line| line.strip_prefix("verified_insns:"))
                .unwrap_or("0");
            println!("{count} instructions");
            assert!(count.trim().parse::<u32>().unwrap() < 100_000);
        }
    });
}

/// The API may ask for the counters while the reconciler loads or removes the program.
#[test]
fn a_partly_loaded_program_has_no_counters() {
    guarded(|_| {
        let dir = Path::new(PINS);
        assert!(Counters::read(dir).unwrap().is_some());

        // The state of new maps, until the verifier has accepted the program.
        write_state(dir, state::GENERATION, 0).unwrap();
        write_state(dir, state::COUNTING_SINCE, 0).unwrap();
        assert!(Counters::read(dir).unwrap().is_none());

        raise_generation(dir).unwrap();
        for map in ["misses", "hits", "state"] {
            bpffs::unpin(&PINNED.map_pin(dir, map)).unwrap();
            assert!(Counters::read(dir).unwrap().is_none(), "without {map}");
            Counters::reset(dir).unwrap();
        }
    });
}
