//! Lets a task change its namespace in the simulated kernel, and checks what the following plans leave of it.

use std::path::{Path, PathBuf};

use crate::{
    ipvs::RoutedOptions,
    tests::{cluster, endpoint, id, ip, kernel::Kernel, vni},
    *,
};

const TASK: &str = "/t";
const ABILITIES: Abilities = Abilities {
    ipv6: true,
    force_forwarding: true,
};

/// A node with one task, which is on two networks.
struct Node {
    desired: DesiredOverlay,
    kernel: Kernel,
    record: Handover,
    uses_ipvs: bool,
}

type Change = fn(&mut Node);

impl Node {
    fn new(uses_ipvs: bool, shared: bool) -> Node {
        let mut desired = cluster();
        for (name, network, interface) in [("a", 4096, "eth0"), ("b", 4097, "eth1")] {
            let endpoint = endpoint(network, 5, TASK, interface);
            desired
                .endpoints
                .insert(id(name), OverlayEndpoint { shared, ..endpoint });
        }

        let mut node = Node {
            desired,
            kernel: Kernel::new(&[TASK]),
            record: Handover::default(),
            uses_ipvs,
        };
        node.settle();
        node
    }

    fn wanted(&self) -> WantedObjects {
        let options = RoutedOptions {
            folder: Path::new("/n"),
            abilities: ABILITIES,
            ipvs: true,
            classifiers: true,
            program: Some(7),
        };
        let mut wanted = if self.uses_ipvs {
            ipvs::wanted_objects(&self.desired, &options)
        } else {
            wanted_objects(&self.desired, ABILITIES)
        };
        wanted.handovers.insert(TASK.into(), self.record.clone());
        wanted
    }

    fn run_round(&mut self) -> Vec<OverlayStep> {
        let wanted = self.wanted();
        self.kernel.observe_sandboxes(&wanted);
        let plan = plan(&wanted, &self.kernel.seen);
        assert!(plan.conflicts.is_empty(), "{:?}", plan.conflicts);
        self.kernel.run(&plan).unwrap();
        self.record = plan.handovers[Path::new(TASK)].clone();
        plan.steps
    }

    /// Runs a round, and checks that the next one has nothing to do. Returns the steps of the first.
    fn settle(&mut self) -> Vec<OverlayStep> {
        let steps = self.run_round();
        assert_eq!(self.run_round(), []);
        steps
    }

    fn task(&mut self) -> &mut ObservedNamespace {
        self.kernel.space(&task_namespace()).unwrap()
    }

    fn interface(&mut self) -> &mut ObservedLink {
        self.task().links.get_mut("eth1").unwrap()
    }

    fn delete_default(&mut self) {
        self.task().routes.remove(&main_key("0.0.0.0/0"));
    }

    /// Adds a route through a device of the task's own. `None` stands for a black hole.
    fn add_route(&mut self, to: &str, kind: Option<&str>) {
        if let Some(kind) = kind {
            let device = ObservedLink {
                kind: Some(kind.to_owned()),
                mac: Some(model::Mac([2; 6])),
                ..ObservedLink::default()
            };
            self.task().links.insert(kind.to_owned(), device);
        }
        self.task().foreign_routes.push(ForeignRoute {
            key: main_key(to),
            link: kind.map(str::to_owned),
            via: None,
            metric: 0,
        });
    }

    /// The interfaces whose own table leads new IPv4 flows out by the node.
    fn open_tables(&mut self) -> Vec<String> {
        let in_main = main_key("0.0.0.0/0");
        let routes = self.task().routes.iter();
        routes
            .filter(|(key, route)| {
                key.to == in_main.to && **key != in_main && route.via == Some(names::GATEWAY4.into())
            })
            .map(|(_, route)| route.link.clone())
            .collect()
    }

    fn fault_of(&self, name: &str) -> Option<NamespaceFault> {
        find_impairments(&self.wanted(), &self.kernel.seen)
            .get(&id(name))?
            .fault
    }

    fn add_route_via(&mut self, to: &str, via: &str, link: &str) {
        self.task().foreign_routes.push(ForeignRoute {
            key: main_key(to),
            link: Some(link.to_owned()),
            via: Some(ip(via)),
            metric: 0,
        });
    }

    /// The number of netd's IPv4 default routes, in all tables.
    fn count_defaults(&mut self) -> usize {
        let everything = main_key("0.0.0.0/0").to;
        self.task().routes.keys().filter(|key| key.to == everything).count()
    }
}

fn task_namespace() -> Ns {
    Ns::Task(PathBuf::from(TASK))
}

fn main_key(to: &str) -> RouteKey {
    RouteKey::main(to.parse().unwrap())
}

fn delete_interface(node: &mut Node) {
    let step = OverlayStep::DeleteLink {
        ns: task_namespace(),
        name: "eth1".to_owned(),
    };
    node.kernel.apply(&step).unwrap();
}

fn copy_default_route(node: &mut Node) {
    let key = main_key("0.0.0.0/0");
    let route = node.task().routes[&key].clone();
    node.task().routes.insert(RouteKey { table: 200, ..key }, route);
}

#[test]
fn a_tasks_changes_stay_and_decide_whether_it_can_answer() {
    use NamespaceFault::*;

    let cases: [(Change, Option<NamespaceFault>); 9] = [
        (|node| node.task().rules.clear(), None),
        (|node| node.task().sysctls.clear(), None),
        (|node| node.interface().mtu = 1300, None),
        (copy_default_route, None),
        (|node| node.interface().up = false, Some(InterfaceDown)),
        (|node| node.interface().mac = None, Some(OtherMac)),
        (delete_interface, Some(NoInterface)),
        (|node| node.task().addresses.clear(), Some(NoAddress)),
        (|node| node.task().routes.clear(), Some(NoRoute)),
    ];
    for uses_ipvs in [true, false] {
        for (row, (change, fault)) in cases.iter().enumerate() {
            let mut node = Node::new(uses_ipvs, false);
            change(&mut node);
            assert_eq!(node.settle(), [], "row {row}");

            let impairments = find_impairments(&node.wanted(), &node.kernel.seen);
            assert_eq!(
                impairments.get(&id("b")).and_then(|found| found.fault),
                *fault,
                "row {row}"
            );
        }
    }
}

#[test]
fn no_default_route_of_netd_bypasses_a_kill_switch() {
    // Each row: whether a runtime shares the namespace, the change, and the number of netd's default routes
    // after it and after the task's own routes have gone again.
    let cases: [(bool, Change, usize, usize); 7] = [
        (false, Node::delete_default, 0, 0),
        (false, |node| node.add_route("0.0.0.0/1", Some("tun")), 1, 3),
        (false, |node| node.add_route("192.0.2.0/24", Some("tun")), 3, 3),
        (true, Node::delete_default, 0, 0),
        (true, |node| node.add_route("0.0.0.0/0", Some("tun")), 0, 0),
        (true, |node| node.add_route("0.0.0.0/0", None), 0, 0),
        (true, |node| node.add_route("0.0.0.0/0", Some("veth")), 2, 0),
    ];
    for (row, (shared, change, during, afterwards)) in cases.into_iter().enumerate() {
        let mut node = Node::new(true, shared);
        change(&mut node);
        node.settle();
        assert_eq!(node.count_defaults(), during, "row {row}");

        node.task().foreign_routes.clear();
        node.settle();
        assert_eq!(node.count_defaults(), afterwards, "row {row}");
    }
}

#[test]
fn a_kill_switch_outlasts_a_lost_record_and_a_new_data_path_but_not_its_namespace() {
    let mut node = Node::new(false, false);
    node.delete_default();
    node.record = Handover::default();
    node.settle();
    assert_eq!(node.count_defaults(), 0);

    let addresses = node.task().addresses.clone();
    node.uses_ipvs = true;
    node.settle();
    assert_eq!(node.count_defaults(), 0);
    assert_eq!(node.task().addresses, addresses);

    node.kernel = Kernel::new(&[TASK]);
    node.task().cookie = 2;
    node.settle();
    assert_eq!(node.count_defaults(), 3);
}

#[test]
fn changes_of_the_network_still_reach_the_task() {
    let mut node = Node::new(true, false);
    node.delete_default();
    let network = node.desired.networks.get_mut(&vni(4097)).unwrap();
    network.further_subnets.push("10.99.0.0/24".parse().unwrap());
    network.mtu = Some(1400);
    node.settle();
    assert!(node.task().routes.contains_key(&main_key("10.99.0.0/24")));
    assert_eq!(node.interface().mtu, 1400);

    node.desired.endpoints.remove(&id("b"));
    node.settle();
    assert!(
        node.task()
            .rules
            .iter()
            .all(|rule| rule.priority != names::TASK_RULE_PRIORITY)
    );
}

#[test]
fn a_deleted_route_to_the_subnet_takes_its_halves_along_for_good() {
    let mut node = Node::new(true, false);
    node.desired.endpoints.remove(&id("b"));
    node.settle();

    node.task().routes.remove(&main_key("10.77.0.0/16")).unwrap();
    node.task().rules.clear();
    node.settle();
    assert!(!node.task().routes.contains_key(&main_key("10.77.0.0/17")));

    node.record.is_from_this_run = false;
    assert_eq!(node.settle(), []);
}

#[test]
fn a_repaired_veth_keeps_the_kill_switch() {
    for uses_ipvs in [true, false] {
        let mut node = Node::new(uses_ipvs, false);
        node.record.repairs_veths = true;
        node.delete_default();
        node.settle();
        let routes = node.task().routes.clone();

        delete_interface(&mut node);
        node.settle();
        assert_eq!(node.task().routes, routes);
    }
}

#[test]
fn behind_a_gateway_the_tables_carry_only_replies() {
    for shared in [false, true] {
        for (via, link) in [("10.77.0.6", "eth0"), ("10.78.0.6", "eth1")] {
            for prefixes in [&["0.0.0.0/0"][..], &["0.0.0.0/1", "128.0.0.0/1"]] {
                let mut node = Node::new(true, shared);
                assert_eq!(node.open_tables(), ["eth1"]);

                node.delete_default();
                prefixes.iter().for_each(|to| node.add_route_via(to, via, link));
                node.settle();
                assert!(node.open_tables().is_empty(), "{shared} {link} {prefixes:?}");
                assert_eq!(node.fault_of("a"), None, "{shared} {link} {prefixes:?}");
            }
        }
    }
}

#[test]
fn the_route_to_a_vpn_server_is_no_way_out() {
    let cover_default: Change = |node| {
        node.add_route("0.0.0.0/1", Some("tun"));
        node.add_route("128.0.0.0/1", Some("tun"));
    };
    for change in [cover_default, Node::delete_default] {
        let mut node = Node::new(true, false);
        node.add_route_via("192.0.2.1/32", "169.254.1.1", "eth0");
        change(&mut node);
        node.settle();
        assert_eq!(node.fault_of("a"), Some(NamespaceFault::NoWayOut));

        node.add_route_via("192.168.0.0/24", "169.254.1.1", "eth0");
        assert_eq!(node.fault_of("a"), None);
    }
}

#[test]
fn an_endpoint_that_is_attached_anew_loses_its_former_addresses() {
    for uses_ipvs in [true, false] {
        let mut node = Node::new(uses_ipvs, false);
        node.desired.endpoints.insert(id("a"), endpoint(4096, 6, TASK, "eth0"));
        node.settle();

        let found = node.task().addresses.clone();
        assert_eq!(found, node.wanted().tasks[Path::new(TASK)].addresses);
    }
}
