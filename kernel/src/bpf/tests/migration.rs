//! Tests of the change to another build and to other sizes of the maps.

use std::{
    fs,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::AsFd as _,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use aya::programs::{SchedClassifier, TcAttachType};
use ebpf_abi::{NodeCfg, migration::FLOW_MAPS};
use mesh::ebpf::Sizes;

use super::{
    detached::bench,
    floods::{broken, open},
    lab::{Lab, TARGET, vip4, vip6},
    lifecycle::overwrite_config,
    packets::{ACK, SYN},
    traffic::serve,
    wider_build::wider_object,
    world::{ifindex, ip, isolated, run},
};
use crate::{
    bpf::{
        DataPath, Hook, bpffs,
        install::{Installation, former_pin},
        object::{Build, THIS_BUILD, map_pin},
        sys,
    },
    testing::hear,
};

fn shape(dir: &Path, map: &str) -> (u32, u32) {
    let shape = sys::shape(sys::open_pin(&map_pin(dir, map)).unwrap().as_fd()).unwrap();
    (shape.value, shape.entries)
}

/// The clients of one change, and how far each has come.
struct Clients {
    rounds: [AtomicU32; 4],
    stop: AtomicBool,
}

impl Clients {
    /// Sends datagrams without a repetition until `stop`, each second one as a new flow. Returns how many got no
    /// answer, or another port at the backend.
    fn converse(&self, number: usize, to: SocketAddr) -> u32 {
        let connect = || {
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            socket.connect(to).unwrap();
            socket
        };
        let ask = |socket: &UdpSocket| {
            let mut answer = [0; 100];
            let heard = socket.send(b"?").and_then(|_| hear(socket, &mut answer));
            heard.ok().map(|_| answer)
        };
        let lasting = connect();
        let first = ask(&lasting);
        let mut failed = u32::from(first.is_none());
        while failed == 0 && !self.stop.load(Relaxed) {
            failed += u32::from(ask(&connect()).is_none()) + u32::from(ask(&lasting) != first);
            self.rounds[number].fetch_add(1, Relaxed);
        }
        self.stop.store(true, Relaxed);
        failed
    }

    fn await_rounds(&self) {
        for rounds in &self.rounds {
            let enough = rounds.load(Relaxed) + 50;
            while rounds.load(Relaxed) < enough && !self.stop.load(Relaxed) {
                std::thread::yield_now();
            }
        }
    }
}

/// Changes both nodes while four clients send. Each of their flows is written at one hook and read at another.
fn change_under_load(lab: &Lab<'_>, build: Build<'_>, flows: u32) {
    let (w, lut) = (lab.world, flows * 8);
    let prepare = |node| Installation::prepare(&w.folder(node), build, |found| Sizes { flows, lut, ..found });
    let prepared = ["a", "b"].map(|node| (node, prepare(node).unwrap()));
    let [a4, a6] = [IpAddr::V4(lab.nodes[0].v4), IpAddr::V6(lab.nodes[0].v6)];
    let ways = [("c", a4, 81), ("c", a6, 82), ("a2", vip4(11), 80), ("b1", vip6(11), 80)];
    let clients = &Clients {
        rounds: Default::default(),
        stop: AtomicBool::new(false),
    };
    std::thread::scope(|scope| {
        let threads = [0, 1, 2, 3].map(|number| {
            let (netns, ip, port) = ways[number];
            scope.spawn(move || w.within(netns, || clients.converse(number, (ip, port).into())))
        });
        clients.await_rounds();
        let installed = prepared.map(|(node, work)| w.within(node, || work.finish()));
        clients.await_rounds();
        clients.stop.store(true, Relaxed);
        assert!(installed.into_iter().all(|done| done.unwrap().replaced_programs));
        assert_eq!(threads.map(|thread| thread.join().unwrap()), [0; 4], "{}", lab.said());
    });
}

#[test]
fn another_build_takes_over_under_load_and_hands_back() {
    let wider = wider_object();
    isolated(move |w| {
        let lab = Lab::new(w);
        serve(w, "a1", TARGET);
        serve(w, "b1", TARGET);
        let other = Build {
            elf: &wider,
            hash: [1, 2],
        };
        for (build, flows, reverse_value) in [(other, 65_536, 64), (THIS_BUILD, 32_768, 56)] {
            change_under_load(&lab, build, flows);
            for dir in ["a", "b"].map(|node| w.folder(node)) {
                assert_eq!(shape(&dir, "reverse"), (reverse_value, flows));
                assert_eq!(shape(&dir, "lut").1, flows * 8);
            }
        }
    });
}

#[test]
fn silent_flows_and_counters_outlast_a_change_of_size_and_of_build() {
    let wider = wider_object();
    isolated(move |w| {
        let (mut b, dir) = (bench(w), w.folder("netd"));
        let flows = open(&b, 10_000..13_000, &[SYN, ACK]);
        let (counters, pins) = (b.path.counters().unwrap(), bpffs::list_pins(&dir).unwrap());
        let larger = Sizes {
            flows: 131_072,
            backends: 100_000,
            lut: 1 << 20,
            routes: 1 << 19,
            services: 100_000,
            ..b.path.sizes()
        };
        b.path.resize(larger).unwrap();
        let other = Build {
            elf: &wider,
            hash: [1, 2],
        };
        let prepared = Installation::prepare(&dir, other, |found| found);
        prepared.unwrap().finish().unwrap();
        b.path = DataPath::open(&dir).unwrap().0;
        assert_eq!((b.path.sizes(), b.path.counters().unwrap()), (larger, counters));
        assert_eq!(bpffs::list_pins(&dir).unwrap(), pins, "no former map stays");
        assert_eq!(broken(&mut b, &flows), 0);
    });
}

#[test]
fn the_next_netd_finishes_an_interrupted_change() {
    isolated(|w| {
        let (mut b, dir) = (bench(w), w.folder("netd"));
        let flows = open(&b, 10_000..10_100, &[SYN, ACK]);
        // netd died when the flows were still in the former maps.
        let object = [0; 2];
        overwrite_config(
            &dir,
            &NodeCfg {
                object,
                ..*b.path.config()
            },
        );
        for name in FLOW_MAPS {
            fs::rename(map_pin(&dir, name), former_pin(&dir, name)).unwrap();
        }
        b.path = DataPath::open(&dir).unwrap().0;
        assert_eq!(broken(&mut b, &flows), 0);
        assert!(!former_pin(&dir, "reverse").exists());
    });
}

#[test]
fn maps_that_the_kernel_refuses_leave_the_data_path_as_it_was() {
    isolated(|w| {
        let (mut b, dir) = (bench(w), w.folder("netd"));
        b.path.attach(Hook::Host, 1).unwrap();
        let flows = open(&b, 10_000..10_100, &[SYN, ACK]);
        let (sizes, pins) = (b.path.sizes(), bpffs::list_pins(&dir).unwrap());
        let impossible = Sizes {
            flows: 65_536,
            services: u32::MAX,
            ..sizes
        };
        b.path.resize(impossible).unwrap_err();
        assert_eq!((b.path.sizes(), bpffs::list_pins(&dir).unwrap()), (sizes, pins));
        assert_eq!(broken(&mut b, &flows), 0);
    });
}

#[test]
fn the_programs_of_others_keep_their_place_in_a_change() {
    isolated(|w| {
        let [mut theirs, mut ours] = ["theirs", "netd"].map(|folder| DataPath::open(&w.folder(folder)).unwrap().0);
        // Before Linux 6.6, the devices have only filters.
        let has_tcx = SchedClassifier::query_tcx("lo", TcAttachType::Ingress).is_ok();
        if has_tcx {
            // The last to come runs first.
            theirs.attach(Hook::Netdev, 1).unwrap();
            ours.attach(Hook::Host, 1).unwrap();
            theirs.attach(Hook::Overlay, 1).unwrap();
        }
        ip("link add v0 type veth peer name v1");
        ours.clsact = true;
        ours.attach(Hook::Netdev, ifindex("v0")).unwrap();
        for priority in [1, 60_000] {
            run(
                "tc",
                &format!("filter add dev v0 ingress prio {priority} protocol ip u32 match u32 0 0"),
            );
        }
        let order = || {
            let links = SchedClassifier::query_tcx("lo", TcAttachType::Ingress).map_or(Vec::new(), |(_, all)| all);
            let filters = Command::new("tc")
                .args(["filter", "show", "dev", "v0", "ingress"])
                .output();
            let filters = String::from_utf8(filters.unwrap().stdout).unwrap();
            let links = links.iter().map(|p| format!("{} {}", p.name_as_str().unwrap(), p.id()));
            Vec::from_iter(links.chain(filters.lines().map(str::to_owned)))
        };
        let before = order();
        let flows = 65_536;
        ours.resize(Sizes { flows, ..ours.sizes() }).unwrap();
        let after = order();
        let changed = Vec::from_iter(before.iter().zip(&after).filter(|(was, is)| was != is));
        assert_eq!(
            (after.len(), changed.len()),
            (before.len(), 1 + usize::from(has_tcx)),
            "{after:?}"
        );
        for (was, is) in changed {
            let name = if was.starts_with("filter") {
                "from_netdev"
            } else {
                "from_host"
            };
            assert!(was.contains(name) && is.contains(name), "{was} became {is}");
        }
    });
}
