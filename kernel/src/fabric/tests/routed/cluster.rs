//! Test fixture: hosts on one switch, and their desired overlays.

use std::{
    collections::BTreeMap,
    sync::{LazyLock, Mutex},
};

use super::*;
use crate::bpf::ipvs_flows::FlowProgram;

/// Whether the kernel has tc filters. Without them, the overlays of these tests have no checks of senders. The
/// lane's kernel has them.
pub(super) static CLASSIFIERS: LazyLock<bool> = LazyLock::new(|| {
    let lacks = missing_for_routed_overlay().unwrap();
    if !lacks.is_empty() {
        assert_ne!(std::env::var("NETD_LANE").as_deref(), Ok("ipvs"), "{lacks:?}");
    }
    lacks.is_empty()
});

pub(super) const MACS: [Mac; 4] = [
    Mac([0; 6]),
    Mac([6, 0x6e, 0, 0, 0, 1]),
    Mac([6, 0x6e, 0, 0, 0, 2]),
    Mac([6, 0x6e, 0, 0, 0, 3]),
];

/// The family of the addresses that tunnels are sent between.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Underlay {
    V4,
    V6,
}

/// Hosts 1, 2 and 3 at one switch.
pub(super) struct Cluster {
    pub(super) underlay: Underlay,
    pub(super) folder: Folder,
    pub(super) hosts: BTreeMap<u8, Netns>,
    /// The flow programs of hosts 1 and 2, if the kernel has tc filters.
    pub(super) flows: BTreeMap<u8, Mutex<FlowProgram>>,
    _switch: Netns,
}

/// A new instance, which ends with its last filter and descriptor.
fn flow_program(folder: &Folder) -> FlowProgram {
    let bpffs = folder.path().join("bpf");
    let program = FlowProgram::open(&bpffs.join("pins")).unwrap();
    nix::mount::umount2(&bpffs, nix::mount::MntFlags::MNT_DETACH).unwrap();
    program
}

pub(super) fn vtep(host: u8) -> IpAddr {
    [198, 18, 0, host].into()
}

impl Underlay {
    pub(super) fn vtep(self, host: u8) -> IpAddr {
        match self {
            Underlay::V4 => vtep(host),
            Underlay::V6 => format!("fd18::{host}").parse().unwrap(),
        }
    }
    /// MTU of 1500 less the outer headers.
    pub(super) fn mtu(self) -> u16 {
        match self {
            Underlay::V4 => 1450,
            Underlay::V6 => 1430,
        }
    }
}

impl Cluster {
    /// Hosts with addresses of both families, and tunnels over IPv4.
    pub(super) fn new(test: &str) -> Self {
        Cluster::over(Underlay::V4, test, &["198.18.0.N/24", "fd18::N/64"])
    }

    /// `N` in `addresses` stands for the host's number.
    pub(super) fn over(underlay: Underlay, test: &str, addresses: &[&str]) -> Self {
        let folder = Folder::new(test);
        let switch = netns::create(&folder.path().join("switch")).unwrap();
        let mut at_switch = switch.rtnl().unwrap();
        at_switch.execute_all(&[create_bridge("ul")]).unwrap();
        set_up(&switch, "ul", &[], None);
        let bridge = at_switch.link("ul").unwrap().unwrap().index;
        let hosts = (1..=3u8).map(|n| {
            let host = netns::create(&folder.path().join(format!("host{n}"))).unwrap();
            let port = format!("p{n}");
            let near = VethEnd {
                name: &port,
                mac: None,
                mtu: None,
                netns: None,
            };
            let far = VethEnd {
                name: "up0",
                netns: Some(host.as_fd()),
                ..near
            };
            let join = LinkChange {
                up: Some(true),
                master: Some(bridge),
                ..LinkChange::default()
            };
            at_switch
                .execute_all(&[create_veth(&near, &far), change_link(&LinkRef::Name(&port), &join)])
                .unwrap();
            let addresses: Vec<String> = addresses.iter().map(|a| a.replace('N', &n.to_string())).collect();
            let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
            set_up(&host, "up0", &addresses, None);
            (n, host)
        });
        let flows = (1..=2)
            .filter(|_| *CLASSIFIERS)
            .map(|n| (n, Mutex::new(flow_program(&folder))));
        Cluster {
            flows: flows.collect(),
            underlay,
            hosts: hosts.collect(),
            folder,
            _switch: switch,
        }
    }

    /// Where a host's sandboxes are.
    pub(super) fn folder(&self, host: u8) -> PathBuf {
        self.folder.path().join(format!("n{host}"))
    }
    pub(super) fn sandbox(&self, host: u8, net: u32) -> PathBuf {
        names::sandbox(&self.folder(host), vni(net))
    }
    pub(super) fn task(&self, name: &str) -> Netns {
        netns::create(&self.folder.path().join(name)).unwrap()
    }
    pub(super) fn in_sandbox(&self, host: u8, net: u32) -> Rtnl {
        Netns::open(&self.sandbox(host, net)).unwrap().rtnl().unwrap()
    }

    /// A host's desired overlay: networks 4096 (both families) and 4097 (IPv4), with one block each for hosts 1 and 2.
    pub(super) fn desired(&self, host: u8, tasks: &[(&str, u32, u8)]) -> DesiredOverlay {
        let blocks = |h: u8| {
            let base = 16 * (h - 1);
            [
                (vni(4096), format!("10.77.16.{base}/28").parse().unwrap()),
                (vni(4096), format!("fd00:77::10{base:02x}/124").parse().unwrap()),
                (vni(4097), format!("10.79.16.{base}/28").parse().unwrap()),
            ]
        };
        let network = |subnet: &str, subnet6: Option<&str>, vips: &[&str]| OverlayNetwork {
            subnet: subnet.parse().unwrap(),
            subnet6: subnet6.map(|s| s.parse().unwrap()),
            further_subnets: Vec::new(),
            internal: false,
            mtu: None,
            vips: vips.iter().map(|v| v.parse().unwrap()).collect(),
        };
        let other = 3 - host;
        let remote = RemoteNode {
            vtep: self.underlay.vtep(other),
            mac: MACS[usize::from(other)],
            blocks: blocks(other).into(),
            singles: [(vni(4096), "10.77.99.9".parse().unwrap())].into(),
        };
        let endpoints = tasks.iter().map(|(task, net, n)| {
            let v4 = if *net == 4096 {
                [10, 77, 16, *n]
            } else {
                [10, 79, 16, *n]
            };
            let ep = OverlayEndpoint {
                open_link_local: Default::default(),
                link_local_resolvers: Default::default(),
                is_proxy: false,
                vni: vni(*net),
                netns: self.folder.path().join(task),
                interface: if *net == 4096 { "eth0" } else { "eth1" }.to_owned(),
                mac: Mac([2, 0x6e, v4[0], v4[1], v4[2], v4[3]]),
                v4: Some(v4.into()),
                v6: (*net == 4096).then(|| format!("fd00:77::10{n:02x}").parse().unwrap()),
                extra: Default::default(),
                backend: true,
                shared: false,
                via_host: false,
            };
            (format!("{task}.{net}").parse().unwrap(), ep)
        });
        DesiredOverlay {
            gateways: Default::default(),
            egress: Default::default(),
            nat64: false,
            closed_metadata: Default::default(),
            protection: Default::default(),
            node: Some(OverlayNode {
                singles: Default::default(),
                vtep: self.underlay.vtep(host),
                own4: (self.underlay == Underlay::V4).then(|| [198, 18, 0, host].into()),
                vxlan_port: 4789,
                mtu: self.underlay.mtu(),
                mac: MACS[usize::from(host)],
                hairpin4: "169.254.1.2".parse().unwrap(),
                hairpin6: "100::6e:6574:64:2".parse().unwrap(),
                uplinks: ["up0".to_owned()].into(),
                answers: Default::default(),
                blocks: blocks(host).into(),
                flags: 0,
            }),
            networks: [
                (
                    vni(4096),
                    network("10.77.0.0/16", Some("fd00:77::/64"), &["10.77.0.1", "fd00:77::1"]),
                ),
                (vni(4097), network("10.79.0.0/16", None, &[])),
            ]
            .into(),
            endpoints: endpoints.collect(),
            remotes: [(NodeId(u64::from(other)), remote)].into(),
        }
    }

    pub(super) fn wanted(&self, host: u8, d: &DesiredOverlay) -> WantedObjects {
        let folder = self.folder(host);
        let shape = OverlayKind::Routed {
            folder: &folder,
            classifiers: *CLASSIFIERS,
            program: self.flows.get(&host).map(|flows| flows.lock().unwrap().id()),
        };
        netns::run_in(&self.hosts[&host], || shape.want(d)).unwrap()
    }
    pub(super) fn round(&self, host: u8, wanted: WantedObjects) -> Round {
        netns::run_in(&self.hosts[&host], || reconcile_wanted(wanted, Extent::All).unwrap()).unwrap()
    }
    pub(super) fn settle_wanted(&self, host: u8, wanted: WantedObjects) -> Round {
        settled(self.round(host, wanted))
    }
    /// A round that must leave nothing to do.
    pub(super) fn settle(&self, host: u8, d: &DesiredOverlay) -> Round {
        let round = self.settle_wanted(host, self.wanted(host, d));
        if let Some(flows) = self.flows.get(&host) {
            let shortcuts = overlay::ipvs::shortcuts(d, &round.survey.observed, &self.folder(host));
            flows.lock().unwrap().set_shortcuts(&shortcuts).unwrap();
        }
        round
    }
    /// Hosts 1 and 2, with tasks `a` (10.77.16.5) and `b` (10.77.16.21).
    pub(super) fn two(&self) -> (Netns, Netns) {
        let tasks = (self.task("a"), self.task("b"));
        self.settle(1, &self.desired(1, &[("a", 4096, 5)]));
        self.settle(2, &self.desired(2, &[("b", 4096, 21)]));
        tasks
    }
    /// Asserts that netd left nothing on the host.
    pub(super) fn is_clean(&self, host: u8) {
        let mut rtnl = self.hosts[&host].rtnl().unwrap();
        let mut left: Vec<String> = rtnl.links().unwrap().into_iter().map(|l| l.name).collect();
        left.sort_unstable();
        assert_eq!(left, ["lo", "up0"]);
        let routes = rtnl.routes_of_any_kind().unwrap();
        assert!(routes.iter().all(|r| r.protocol != crate::rtnl::PROTOCOL));
        let files = std::fs::read_dir(self.folder(host)).map_or(0, |files| files.count());
        assert_eq!(files, 0, "sandboxes are left");
    }
}
