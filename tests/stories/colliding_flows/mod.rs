//! Flows from one client port that meet at one task: through its VIP, its own address and its published ports.
//!
//! The only task of `web` runs on n2, and that of `other` on n1.

mod redis;

use std::{
    cell::Cell,
    fmt::Display,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::Context;
use lab::{Host, Lab, eventually};
use model::row::Datapath;
use tests::{create_app_network, in_cluster, in_lab, inspect_node, known, no_problems, vip_of};

pub(crate) const FLOWS: [&str; 4] = ["/usr/bin/python3", "-S", "-c", include_str!("flows.py")];
const OWN_PORT: [&str; 4] = ["/usr/bin/python3", "-S", "-c", include_str!("own_port.py")];
/// The argument of `nsenter` for a node's client task.
const ENTER_CLIENT: &str = "--net=/run/netns/client";
const LIMIT: Duration = Duration::from_secs(60);

const TARGET: u16 = 7;
const CLOSED: u16 = 9;
const INGRESS: u16 = 8001;
const SECOND_INGRESS: u16 = 8002;
const HOST_MODE: u16 = 8003;

#[test]
fn flows_from_one_port_coexist() {
    in_lab("collide", 2, all_steps);
}

/// The task sees both flows come from one address, which stands in for its own.
#[test]
fn a_task_reaches_itself_twice_from_one_port() {
    in_cluster("ownport", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.netctl("service create web --network app --publish 7 --publish 7/sctp")?
            .ok()?;
        n1.attach("web", "app", Some("web"))?;

        let vip = vip_of(n1, "web")?;
        let vip6 = vip.v6.context("web has no IPv6 VIP")?;
        let ways: [(IpAddr, IpAddr); 2] = [(vip.v4.into(), n1.v4().into()), (vip6.into(), n1.v6().into())];
        for ((vip, node), first_port) in ways.into_iter().zip(["61000", "61100"]) {
            let (vip, node) = (vip.to_string(), node.to_string());
            let argv = [
                &["nsenter", "--net=/run/netns/web"][..],
                &OWN_PORT,
                &[&vip, &node, first_port],
            ]
            .concat();
            print!("{}", n1.run(&argv)?.ok()?.stdout);
        }
        Ok(())
    });
}

pub(crate) fn all_steps(lab: &Lab) -> anyhow::Result<()> {
    lab.form_cluster()?;
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    create_app_network(n1)?;
    let web = start_service(lab, n2, "web")?;
    let scene = Scene {
        lab,
        n1,
        n2,
        next_port: Cell::new(61_000),
    };

    // With a single published port, only the host has a second way to the task.
    publish(n1, INGRESS, "ingress")?;
    for web in &web {
        scene.hosts_connect(web).context("the hosts as clients")?;
    }

    // n1 has no endpoint yet.
    publish(n1, SECOND_INGRESS, "ingress")?;
    publish(n1, HOST_MODE, "host")?;
    for web in &web {
        scene.outsider_connects(web).context("a client outside")?;
    }

    let other = start_service(lab, n1, "other")?;
    for node in lab.nodes() {
        node.attach("client", "app", None)?;
        for (web, other) in web.iter().zip(&other) {
            scene
                .task_connects(node, web, other)
                .with_context(|| format!("a task on {}", node.name()))?;
        }
    }

    for mode in ["ingress", "host"] {
        scene
            .task_connects_by_range(&web, mode)
            .with_context(|| format!("a range of mode {mode}"))?;
    }

    let [web, _] = &web;
    scene.forged_source_claims_no_port(web, &other[0])?;
    if scene.uses_ipvs(n2)? {
        scene.run_in_task(n2, "crowded", &web.both_ways(TARGET))?;
    }

    n1.netctl("policy allow network:app web:7")?.ok()?;
    n1.netctl("policy allow network:app web:7/udp")?.ok()?;
    n1.netctl("network update app --policy-in enforce --policy-out enforce")?
        .ok()?;
    for node in lab.nodes() {
        scene
            .run_in_task(node, "pairs", &web.both_ways(TARGET))
            .context("under policy")?;
    }

    scene.flows_survive_restarts(web)?;
    lab.nodes().iter().try_for_each(|node| no_problems(node, LIMIT))
}

/// A service's addresses in one family.
struct Service {
    vip: IpAddr,
    task: IpAddr,
}

impl Service {
    fn both_ways(&self, port: u16) -> Vec<String> {
        vec![at(self.vip, port), at(self.task, port)]
    }

    fn published_on(&self, node: &Host, port: u16) -> String {
        if self.vip.is_ipv4() {
            at(node.v4().into(), port)
        } else {
            at(node.v6().into(), port)
        }
    }
}

fn at(address: IpAddr, port: u16) -> String {
    SocketAddr::new(address, port).to_string()
}

fn start_service(lab: &Lab, node: &Host, name: &str) -> anyhow::Result<[Service; 2]> {
    let manager = lab.host("n1")?;
    manager.netctl(&format!("service create {name} --network app"))?.ok()?;
    let task = node.attach(name, "app", Some(name))?;
    node.serve_in_netns(name, name, &[&FLOWS[..], &["serve"]].concat())?;
    known(lab, name, 1)?;

    let vip = vip_of(manager, name)?;
    let (vip6, task6) = vip.v6.zip(task.v6).context("the network has no IPv6")?;
    Ok([
        Service {
            vip: vip.v4.into(),
            task: task.v4.parse()?,
        },
        Service {
            vip: vip6.into(),
            task: task6.parse()?,
        },
    ])
}

fn publish(manager: &Host, port: u16, mode: &str) -> anyhow::Result<()> {
    for protocol in ["tcp", "udp"] {
        let line = format!("service publish web {port}:{TARGET}/{protocol} --mode {mode}");
        eventually("the port to be published", LIMIT, || {
            Ok(manager.netctl(&line)?.ok()?.success())
        })?;
    }
    Ok(())
}

struct Scene<'a> {
    lab: &'a Lab,
    n1: &'a Host,
    n2: &'a Host,
    /// Each run of the client gets ports of its own, above those that the kernel gives out.
    next_port: Cell<u16>,
}

impl Scene<'_> {
    fn hosts_connect(&self, web: &Service) -> anyhow::Result<()> {
        for node in self.lab.nodes() {
            let mut ways = vec![web.published_on(self.n1, INGRESS), web.published_on(self.n2, INGRESS)];
            // With eBPF, a host has routes only to its own tasks.
            if self.uses_ipvs(node)? {
                ways.extend([at(web.task, TARGET), at(web.vip, INGRESS)]);
            } else if node.name() == self.n2.name() {
                ways.push(at(web.task, TARGET));
            }
            self.run(
                node,
                &[],
                "pairs",
                &Vec::from_iter(ways.into_iter().map(without_fragments)),
            )?;
        }
        Ok(())
    }

    fn outsider_connects(&self, web: &Service) -> anyhow::Result<()> {
        let mut ways = vec![web.published_on(self.n2, HOST_MODE)];
        for node in self.lab.nodes() {
            ways.extend([INGRESS, SECOND_INGRESS].map(|port| web.published_on(node, port)));
        }
        self.run(
            self.lab.client()?,
            &[],
            "pairs",
            &Vec::from_iter(ways.into_iter().map(without_fragments)),
        )
    }

    fn task_connects(&self, node: &Host, web: &Service, other: &Service) -> anyhow::Result<()> {
        let mut ways = web.both_ways(TARGET);
        ways.extend([at(web.vip, INGRESS), without_fragments(web.published_on(node, INGRESS))]);
        if node.name() == self.n2.name() {
            ways.push(without_fragments(web.published_on(node, HOST_MODE)));
        }
        self.run_in_task(node, "pairs", &ways)?;

        let mut closed = web.both_ways(CLOSED);
        self.run_in_task(node, "refused", &closed)?;
        closed.reverse();
        self.run_in_task(node, "refused", &closed)?;

        self.run_in_task(node, "peers", &web.both_ways(TARGET))?;

        // Flows to different services cannot meet.
        for to in other.both_ways(TARGET) {
            self.run_in_task(node, "kept", &[at(web.vip, TARGET), to])?;
        }
        Ok(())
    }

    fn task_connects_by_range(&self, web: &[Service], mode: &str) -> anyhow::Result<()> {
        let ranges = ["tcp", "udp"].map(|protocol| format!("{TARGET}-1100/{protocol}"));
        for range in &ranges {
            self.n1
                .netctl(&format!("service publish web {range} --mode {mode}"))?
                .ok()?;
        }

        for web in web {
            let mut ways = web.both_ways(TARGET);
            ways.push(without_fragments(web.published_on(self.n2, TARGET)));
            self.run_in_task(self.n2, "pairs", &ways)?;
        }

        for range in &ranges {
            self.n1.netctl(&format!("service unpublish web {range}"))?.ok()?;
        }
        Ok(())
    }

    fn forged_source_claims_no_port(&self, web: &Service, other: &Service) -> anyhow::Result<()> {
        let port = self.next_port.get();
        self.run_in_task(self.n1, "forge", &[other.task.to_string(), at(web.vip, TARGET)])?;

        self.next_port.set(port);
        self.run(
            self.n1,
            &["nsenter", "--net=/run/netns/other"],
            "kept",
            &[at(web.task, TARGET)],
        )
    }

    fn flows_survive_restarts(&self, web: &Service) -> anyhow::Result<()> {
        const SIGN: &str = "/run/flows-are-open";
        let port = self.next_port.get().to_string();
        let ways = web.both_ways(TARGET);
        let mut argv = [&["nsenter", ENTER_CLIENT][..], &FLOWS, &["hold", &port, SIGN]].concat();
        argv.extend(ways.iter().map(String::as_str));
        let mut client = self.n1.spawn("hold", &argv)?;
        eventually("the flows to open", LIMIT, || {
            Ok(self.n1.run(&["test", "-e", SIGN])?.success())
        })?;

        for node in self.lab.nodes() {
            node.stop_netd()?;
            node.start_netd()?;
        }
        known(self.lab, "web", 1)?;

        if self.uses_ipvs(self.n1)? {
            self.run(self.n1, &[], "evict", &[])?;
        }
        self.n1.run(&["rm", SIGN])?.ok()?;
        client.wait(LIMIT)?.ok().map(drop)
    }

    fn uses_ipvs(&self, node: &Host) -> anyhow::Result<bool> {
        Ok(inspect_node(self.n1, node.name())?.datapath == Some(Datapath::Ipvs))
    }

    fn run_in_task(&self, node: &Host, command: &str, ways: &[String]) -> anyhow::Result<()> {
        self.run(node, &["nsenter", ENTER_CLIENT], command, ways)
    }

    /// Runs a command of `flows.py`, behind the words of `prefix`.
    fn run(&self, host: &Host, prefix: &[&str], command: &str, ways: &[String]) -> anyhow::Result<()> {
        let port = self.next_port.replace(self.next_port.get() + 80).to_string();
        let mut argv = [prefix, &FLOWS, &[command, &port]].concat();
        argv.extend(ways.iter().map(String::as_str));
        host.run(&argv)?.ok().map(drop)
    }
}

/// Exempts a published port from the large datagrams, which its clients may lose until they know the path's MTU.
fn without_fragments(destination: impl Display) -> String {
    format!("small:{destination}")
}
