//! A service leaves from a node's own address, or from a floating one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Process, eventually, traffic::Tally};
use tests::encryption::{provide_wireguard, set_encryption};
use tests::{address_kept, all_answered, create_app_network, in_cluster, in_lab, tasks_of};

use super::{
    OUTSIDE, Task, WAIT, addresses_of, flag_for, is_refused, outside::Outside, port_80, status_comes_to_say, still_run,
};

const FLOATING: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 18, 0, 84)),
    IpAddr::V6(Ipv6Addr::new(0xfd18, 0, 0, 0, 0, 0, 0, 6)),
];

/// Keeps a flow open from the address `argv[1]` to the published port 7001 of the node `argv[2]`.
const PEER: &str = "
import socket, sys, time
peer = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
peer.bind((sys.argv[1], 0))
while True:
    peer.sendto(b'from the peer', (sys.argv[2], 7001))
    time.sleep(5)";

#[test]
fn a_service_leaves_from_the_address_of_one_node() {
    in_cluster("egress-own", 2, |lab| {
        let scene = Scene::new(lab, "--mode global")?;
        scene.bad_input_changes_nothing()?;
        scene.open_flows_stop_leaving_from_their_nodes()?;
        scene.the_inside_is_unchanged()?;
        scene.a_family_without_an_address_is_refused()?;
        scene.a_first_packet_takes_the_way()?;
        scene.the_way_outlasts_netd()?;
        scene.nothing_leaves_without_the_rules()?;
        scene.policy_comes_first()?;
        scene.encryption_changes_nothing()?;
        scene.a_removed_service_leaks_nothing_while_it_stops()
    });
}

#[test]
fn a_service_leaves_from_its_address_by_an_uplink_named_like_a_veth() {
    in_lab("egress-uplink", 1, |lab| {
        let node = lab.host("n1")?;
        let [v4, v6] = FLOATING;
        node.script(
            "ip link set eth0 down; ip link set eth0 name nvlan0 up; ip address replace $1/64 dev nvlan0 nodad
             ip route replace default via 198.18.0.1; ip route replace default via fd18::1
             ip address add $2/24 dev nvlan0; ip address add $3/128 dev nvlan0 nodad preferred_lft 0",
            &[&node.v6().to_string(), &v4.to_string(), &v6.to_string()],
        )?;
        lab.form_cluster()?;

        let scene = Scene::new(lab, "--mode global")?;
        scene.choose(FLOATING)?;
        scene.outside.saw_no_other()
    });
}

#[test]
fn a_confined_worker_cannot_declare_an_address_to_be_inside() {
    const CLAIMED: &str = "198.18.0.85";

    in_cluster("egress-claim", 2, |lab| {
        let manager = lab.host("n1")?;
        let worker = lab.host("n2")?;
        create_app_network(manager)?;
        worker.script("ip address add $1/32 dev eth0", &[CLAIMED])?;
        let advertise = format!("cluster advertise {} --data-path-addr {CLAIMED}", worker.v4());
        worker.netctl(&advertise)?.ok()?;
        worker.serve("on-host", &["lab-tool", "serve", "--port", "80"])?;

        // This way out has no IPv4 address, so the task reaches only the IPv4 addresses that are inside.
        let create = format!(
            "service create mail --network app --constraint node.hostname==n1 --publish 8080:80 \
             --publish 8080:80/udp --egress {} -- {} serve --port 80",
            manager.v6(),
            manager.tool()
        );
        manager.netctl(&create)?.ok()?;
        let task = Task::find(manager, "mail")?;
        eventually("the claimed address to be outside", WAIT, || {
            task.is_refused_at(CLAIMED.parse()?).map(|()| true)
        })?;
        all_answered(manager, Some("mail"), &format!("--to {} -n 2", worker.at(80)))?;
        let report = manager.netctl("doctor")?.stdout;
        ensure!(report.contains(&format!("treats {CLAIMED} as outside")), "{report}");

        // An honest worker with such an address still gets the task's replies.
        for flag in ["", "--udp"] {
            all_answered(lab.client()?, None, &format!("--to {} -n 2 {flag}", worker.at(8080)))?;
            for address in ["127.0.0.1", CLAIMED] {
                all_answered(worker, None, &format!("--to {address}:8080 -n 2 {flag}"))?;
            }
        }
        manager.netctl("service update mail --source-ip masquerade")?.ok()?;
        all_answered(lab.client()?, None, &format!("--to {} -n 2", worker.at(8080)))?;

        manager.netctl("node update n2 --access operate")?.ok()?;
        all_answered(manager, Some("mail"), &format!("--to {CLAIMED}:80 -n 2")).map(drop)
    });
}

#[test]
fn new_connections_follow_a_floating_address() {
    in_cluster("egress-floating", 3, |lab| {
        let scene = Scene::new(lab, "--mode global --constraint node.hostname!=n2")?;
        let [n1, n2, n3] = lab.nodes() else {
            anyhow::bail!("the lab has three nodes");
        };
        // n2 has no task on the network.
        for address in FLOATING {
            scene.netctl(&format!("address add {address} --constraint node.hostname==n2"))?;
            scene.netctl(&format!("address add {address} --constraint node.hostname!=n1"))?;
        }
        scene.choose(FLOATING)?;
        is_refused(n1, &format!("address rm {}", FLOATING[0]), "is the way out of mail")?;

        let mut loads = Vec::new();
        for task in &scene.tasks {
            for outside in OUTSIDE {
                loads.push(start_datagrams(task, outside)?);
            }
        }
        n2.power_cut()?;
        for task in &scene.tasks {
            FLOATING
                .into_iter()
                .try_for_each(|source| task.comes_to_leave_from(source))?;
        }
        still_run(&mut loads)?;
        for task in &scene.tasks {
            task.host.sh("touch /run/load-ends")?.ok()?;
        }
        for mut load in loads {
            let seen: Tally = load.report(WAIT)?;
            let failures = seen.first_failure_at.zip(seen.last_failure_at);
            let (first, last) = failures.context("no datagram met the death")?;
            println!("the holder died: {} ms without a way out", last - first);
            // In the guest that has IPVS, three nodes share one slow CPU, and the election alone can take 5 s.
            let limit_ms = if tests::by_ipvs() { 10_000 } else { 5000 };
            ensure!(last - first <= limit_ms, "{seen}");
        }

        // No node is left that may hold the addresses.
        n3.power_cut()?;
        scene.tasks[0].comes_to_be_refused()?;
        status_comes_to_say(n1, "the connections of mail to the outside are refused: no node holds")?;
        scene.outside.saw_no_other()
    });
}

/// Runs the holder on each data path, and its client on the other.
pub(crate) fn cross_datapaths() {
    in_lab("egress-mixed", 2, |lab| {
        for (node, mode) in lab.nodes().iter().zip(["ipvs", "ebpf"]) {
            node.use_data_path(mode)?;
        }
        lab.form_cluster()?;
        let scene = Scene::new(lab, "--mode global")?;
        for holder in lab.nodes() {
            scene.choose(addresses_of(holder))?;
            scene.outside.saw_no_other()?;
        }
        Ok(())
    });
}

/// Sends each datagram from a new socket, until the file `/run/load-ends` exists. Unlike connections, datagrams hide
/// no gap by retransmitting.
fn start_datagrams(task: &Task<'_>, to: IpAddr) -> Result<Process> {
    let line = format!(
        "ip netns exec {} lab-tool tally --announce --to {} --udp --rate 10 --duration 12 --until /run/load-ends",
        task.name,
        port_80(to)
    );
    let name = format!("load-{}", if to.is_ipv4() { 4 } else { 6 });
    let mut load = task.host.spawn(&name, &Vec::from_iter(line.split(' ')))?;
    load.line("ready", WAIT)?;
    Ok(load)
}

/// The service `mail` serves port 80, and has a task on some nodes.
struct Scene<'a> {
    lab: &'a Lab,
    manager: &'a Host,
    outside: Outside<'a>,
    tasks: Vec<Task<'a>>,
}

impl<'a> Scene<'a> {
    fn new(lab: &'a Lab, placement: &str) -> Result<Self> {
        let manager = lab.host("n1")?;
        create_app_network(manager)?;
        let flags = format!("--network app {placement} -p 8080:80 -p 8080:80/udp");
        let command = format!("{} serve --port 80", manager.tool());
        manager
            .netctl(&format!("service create mail {flags} -- {command}"))?
            .ok()?;

        let is_excluded = |node: &&Host| placement.contains(&format!("!={}", node.name()));
        let hosts = lab.nodes().iter().filter(|node| !is_excluded(node));
        Ok(Scene {
            lab,
            manager,
            outside: Outside::serve(lab)?,
            tasks: hosts.map(|node| Task::find(node, "mail")).collect::<Result<_>>()?,
        })
    }

    fn netctl(&self, line: &str) -> Result<()> {
        self.manager.netctl(line)?.ok().map(drop)
    }

    fn holder(&self) -> &Host {
        self.tasks[1].host
    }

    /// Sets the option, and checks that all tasks leave from these addresses.
    fn choose(&self, sources: [IpAddr; 2]) -> Result<()> {
        self.netctl(&format!("service update mail {}", flag_for(sources)))?;
        self.outside.expect_only(&sources)?;
        for task in &self.tasks {
            sources
                .into_iter()
                .try_for_each(|source| task.comes_to_leave_from(source))?;
        }
        Ok(())
    }

    fn all_leave_from_the_holder(&self) -> Result<()> {
        for task in &self.tasks {
            let sources = addresses_of(self.holder());
            sources.into_iter().try_for_each(|source| task.leaves_from(source))?;
        }
        self.outside.saw_no_other()
    }

    fn bad_input_changes_nothing(&self) -> Result<()> {
        let own = self.manager.v4();
        self.netctl("network create closed --internal")?;
        for (line, words) in [
            ("update mail --egress 203.0.113.9".to_owned(), "no node has the address"),
            (
                format!("update mail --egress {}", self.lab.client()?.v4()),
                "no node has the address",
            ),
            (
                "update mail --egress 10.77.3.4".to_owned(),
                "lies in the overlay network app",
            ),
            (
                "update mail --egress 198.18.0.255".to_owned(),
                "no node has the address",
            ),
            ("update mail --egress 127.0.0.1".to_owned(), "no unicast address"),
            (
                "update mail --egress 198.18.0.300".to_owned(),
                "neither a service's name nor",
            ),
            ("update mail --egress=".to_owned(), "--egress is empty"),
            ("update mail --egress vpn".to_owned(), "there is no service vpn"),
            (
                format!("update mail --label-add netd.egress={own} --egress 203.0.113.9"),
                "use --egress",
            ),
            (
                format!("create x --network closed --egress {own} -- sleep 9"),
                "only on internal networks",
            ),
        ] {
            is_refused(self.manager, &format!("service {line}"), words)?;
        }
        self.tasks
            .iter()
            .try_for_each(|task| task.leaves_from(task.host.v4().into()))
    }

    /// The holder gets further addresses, so that its own task must change its source too.
    fn open_flows_stop_leaving_from_their_nodes(&self) -> Result<()> {
        const OPEN_FLOWS: &str = r#"
            for to in "$@"; do
                ping -q -i 0.2 $to &
                case $to in *:*) to="[$to]";; esac
                lab-tool hold --to $to:80 --connections 1 --life 600 --duration 600 --timeout-ms 600000 &
            done
            wait"#;
        let [v4, v6] = FLOATING;
        self.holder().sh(&format!("ip addr add {v4}/24 dev eth0"))?.ok()?;
        self.holder()
            .sh(&format!("ip addr add {v6}/128 dev eth0 nodad preferred_lft 0"))?
            .ok()?;

        self.outside.expect_only(&[])?;
        let [to_v4, to_v6] = OUTSIDE.map(|address| address.to_string());
        let mut flows = Vec::new();
        for task in &self.tasks {
            let argv = [
                "ip", "netns", "exec", "mail", "sh", "-c", OPEN_FLOWS, "flows", &to_v4, &to_v6,
            ];
            flows.push(task.host.spawn("open-flows", &argv)?);
        }
        // As with SIP, the task also sends from a port to which a published one leads.
        let mut senders = Vec::new();
        for task in &self.tasks {
            for (family, to) in [&to_v4, &to_v6].into_iter().enumerate() {
                let argv = [
                    "ip",
                    "netns",
                    "exec",
                    "mail",
                    "/usr/bin/python3",
                    "-S",
                    "-c",
                    include_str!("sender.py"),
                    to,
                ];
                let mut sender = task.host.spawn(&format!("sender-{family}"), &argv)?;
                sender.line(&addresses_of(task.host)[family].to_string(), WAIT)?;
                senders.push((family, sender));
            }
        }
        self.netctl("service publish mail 7001:7000/udp")?;
        // The server is also a client of that port. Its flows must not be taken for those of the senders.
        let mut peers = Vec::new();
        for task in &self.tasks {
            let node = task.host.v4().to_string();
            let argv = ["/usr/bin/python3", "-S", "-c", PEER, &to_v4, &node];
            peers.push(self.lab.switch().spawn(&format!("peer-of-{node}"), &argv)?);
        }
        self.outside.expect_only(&[])?;
        eventually("the flows to run", WAIT, || Ok(self.outside.strays()? > 100))?;

        let processes = || -> Result<Vec<_>> {
            let tasks = tasks_of(self.manager, "mail")?;
            Ok(tasks.into_iter().map(|task| (task.id, task.pid)).collect())
        };
        let before = processes()?;
        self.choose(FLOATING)?;
        for (family, sender) in &mut senders {
            sender.line(&FLOATING[*family].to_string(), WAIT)?;
        }
        self.outside.saw_no_other()?;
        ensure!(processes()? == before, "the change has restarted a task");

        self.choose(addresses_of(self.holder()))?;
        self.outside.saw_no_other()?;
        // A node would answer them with an ICMP error from its own address once the port is closed.
        drop(peers);
        self.netctl("service unpublish mail 7001:7000/udp")?;
        drop((flows, senders));
        Ok(())
    }

    fn the_inside_is_unchanged(&self) -> Result<()> {
        let vip = tests::vip_of(self.manager, "mail")?;
        for node in self.lab.nodes() {
            node.serve("on-host", &["lab-tool", "serve", "--port", "81"])?;
            for to in [node.at(8080), node.at_v6(8080)] {
                for flag in ["", "--udp"] {
                    address_kept(self.lab.client()?, None, &format!("--to {to} -n 6 {flag}"))?;
                }
            }
        }

        for task in &self.tasks {
            all_answered(
                task.host,
                Some("mail"),
                &format!("--to {} -n 6", port_80(vip.v4.into())),
            )?;
            for node in self.lab.nodes() {
                all_answered(task.host, Some("mail"), &format!("--to {} -n 4", node.at(8080)))?;
                let seen = all_answered(task.host, Some("mail"), &format!("--to {} -n 1", node.at(81)))?;
                let is_own_node = node.name() == task.host.name();
                ensure!(
                    is_own_node || seen.seen_as.contains_key(&task.host.v4().into()),
                    "{seen:?}"
                );
            }
        }

        // Another service on the same network and node keeps its node's address.
        self.netctl("service create plain --network app --constraint node.hostname==n1 -- sleep 1000")?;
        self.outside.saw_no_other()?;
        Task::find(self.manager, "plain")?.leaves_from(self.manager.v4().into())?;
        self.netctl("service rm plain")?;
        self.outside.expect_only(&addresses_of(self.holder()))
    }

    fn a_family_without_an_address_is_refused(&self) -> Result<()> {
        let [v4, _] = addresses_of(self.holder());
        self.netctl(&format!("service update mail --egress {v4}"))?;
        self.outside.expect_only(&[v4])?;
        for task in &self.tasks {
            task.leaves_from(v4)?;
            task.is_refused_at(OUTSIDE[1])?;
        }
        self.outside.saw_no_other()?;
        self.choose(addresses_of(self.holder()))
    }

    /// A single datagram, which nothing repeats, is the first thing that each task sends.
    fn a_first_packet_takes_the_way(&self) -> Result<()> {
        let [v4, _] = addresses_of(self.holder());
        let flags = format!("--network app --mode global --egress {v4}");
        let first = format!(
            "{} tally --to {} --udp -n 1 --timeout-ms 5000",
            self.manager.tool(),
            port_80(OUTSIDE[0])
        );
        self.manager.script(
            &format!("netctl service create first {flags} -- sh -c \"$1; exec sleep 1000\""),
            &[&first],
        )?;
        eventually("both tasks to report", WAIT, || {
            let logs = self.manager.netctl("service logs first")?.ok()?.stdout;
            ensure!(logs.matches(&format!("\"{v4}\":1")).count() == 2, "{logs}");
            Ok(true)
        })?;
        self.netctl("service rm first")?;
        self.wait_for_cleanup("first")?;
        self.outside.saw_no_other()
    }

    /// Waits until the tasks of a removed service have left every kernel.
    ///
    /// `service rm` returns once their processes have ended. A netd that is killed before it has deleted their links
    /// and entries does so at its next start, and that start is then not free of writes.
    fn wait_for_cleanup(&self, service: &str) -> Result<()> {
        let prefix = format!("/run/netd/netns/{service}.");
        for node in self.lab.nodes() {
            eventually(&format!("{} to clean up after {service}", node.name()), WAIT, || {
                let (namespaces, _) = tests::attached(node)?;
                let has_own_task = namespaces.iter().any(|path| path.starts_with(&prefix));
                // No status tells when a node has deleted its entries for the tasks of other nodes.
                Ok(!has_own_task && tests::writes_nothing_for_a_second(node)?)
            })?;
        }
        Ok(())
    }

    fn the_way_outlasts_netd(&self) -> Result<()> {
        for node in self.lab.nodes() {
            tests::wait_for_suspicions_to_clear(node)?;
            node.kill_netd()?;
            self.all_leave_from_the_holder()?;
            node.start_netd()?;
            node.sees_ready(2, WAIT)?;
            ensure!(tests::status(node)?.writes.total == 0, "{} wrote again", node.name());
        }
        self.all_leave_from_the_holder()
    }

    fn nothing_leaves_without_the_rules(&self) -> Result<()> {
        // The last rules stand for a firewall that masquerades everything as the addresses `$1` and `$2`.
        // `$4` is iptables, and `$5` is ip6tables.
        const TAKE_OVER: &str = "
            nft flush ruleset || true
            for table in raw mangle nat filter; do $4 -w -t $table -F; $5 -w -t $table -F; done
            ip address add $1/24 dev eth0; ip address add $2/128 dev eth0 nodad preferred_lft 0
            $4 -w -t nat -A POSTROUTING -s 10.0.0.0/8 -o eth0 -j SNAT --to-source $1
            $5 -w -t nat -A POSTROUTING -d $3 -j SNAT --to-source $2";
        const UNDO: &str = "$4 -w -t nat -F; $5 -w -t nat -F
            ip address del $1/24 dev eth0; ip address del $2/128 dev eth0";

        let holder = self.holder();
        let outside = OUTSIDE[1].to_string();
        let [iptables, ip6tables] = tests::iptables_programs(holder)?;
        let arguments = ["198.18.0.86", "fd18::86", &outside, iptables, ip6tables];
        holder.kill_netd()?;
        holder.script(TAKE_OVER, &arguments)?;
        for task in &self.tasks {
            for outside in OUTSIDE {
                task.tally(outside, "-n 1 --timeout-ms 300")?;
                task.tally(outside, "-n 1 --timeout-ms 300 --udp")?;
            }
        }
        self.outside.saw_no_other()?;

        holder.script(UNDO, &arguments)?;
        holder.start_netd()?;
        holder.sees_ready(2, WAIT)?;
        self.tasks[0].comes_to_leave_from(holder.v4().into())?;
        self.all_leave_from_the_holder()
    }

    fn policy_comes_first(&self) -> Result<()> {
        self.netctl("service update mail --policy-out enforce")?;
        self.netctl(&format!("policy allow mail {}/32:80", OUTSIDE[0]))?;
        for task in &self.tasks {
            ensure!(task.tally(OUTSIDE[0], "-n 1")?.ok() == 1);
            task.is_refused_at(OUTSIDE[1])?;
        }
        self.netctl("service update mail --policy-out off")?;
        self.outside.saw_no_other()
    }

    fn encryption_changes_nothing(&self) -> Result<()> {
        self.lab.nodes().iter().try_for_each(provide_wireguard)?;
        set_encryption(self.manager, "on")?;
        self.all_leave_from_the_holder()
    }

    fn a_removed_service_leaks_nothing_while_it_stops(&self) -> Result<()> {
        let flags = flag_for(addresses_of(self.holder()));
        self.manager.script(
            &format!(
                "netctl service create slow --network app --constraint node.hostname==n1 --stop-grace 5m {flags} \
                 -- sh -c 'trap \"\" TERM; sleep 1000'"
            ),
            &[],
        )?;
        let task = Task::find(self.manager, "slow")?;
        self.netctl("service rm slow --detach")?;
        task.comes_to_be_refused()?;

        self.manager.kill_netd()?;
        self.manager.start_netd()?;
        self.manager.sees_ready(2, WAIT)?;
        task.comes_to_be_refused()?;
        self.outside.saw_no_other()?;

        self.netctl("service update mail --egress none")?;
        self.tasks
            .iter()
            .try_for_each(|task| task.leaves_from(task.host.v4().into()))?;

        // No service has the option now, and the removed one's task must stay confined.
        task.is_refused_at(OUTSIDE[0])
    }
}
