//! UDP clients that keep their sockets follow every change, whatever the kernel remembers of their flows.

mod bystanders;
mod draining;
pub(crate) mod kept_socket;
mod sources;

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually, until};
use tests::{by_ipvs, create_app_network, in_cluster, known, no_problems, vip_of};

use crate::cni::plugin::{Container, LIMIT};
use kept_socket::{KeptSockets, bind_in};

#[test]
fn a_udp_client_that_keeps_its_socket_follows_every_change() {
    in_cluster("stale", 2, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.attach("caller", "app", None)?;

        follow_tasks_in_host_mode(lab).context("host mode")?;
        follow_backends(lab).context("backends")?;
        follow_late_listener(lab).context("a late listener")?;
        if by_ipvs() {
            follow_hidden_listeners(lab).context("hidden listeners")?;
        }
        draining::finish_with_draining_task(lab).context("a drain")?;
        follow_ports(lab).context("ports")?;
        keep_sticky_ranges_apart(lab).context("sticky ranges")?;
        follow_port_mappings(lab).context("port mappings")?;
        bystanders::keep_flows_beside_new_port(lab).context("a new port")?;
        bystanders::leave_streaming_task(lab).context("a streaming task")?;
        no_problems(n1, LIMIT)
    });
}

/// Attaches a backend that answers with its name on these ports.
fn add_backend(host: &Host, name: &str, service: &str, ports: &[u16]) -> anyhow::Result<()> {
    host.attach(name, "app", Some(service))?;
    ports.iter().try_for_each(|port| serve_as(host, name, name, *port))
}

fn serve_as(host: &Host, netns: &str, task: &str, port: u16) -> anyhow::Result<()> {
    let argv = ["lab-tool", "serve", "--task", task, "--port", &port.to_string()];
    host.serve_in_netns(netns, &format!("{task}-{port}"), &argv)
}

fn node_ports(node: &Host, port: u16) -> [String; 2] {
    [node.at(port), node.at_v6(port)]
}

fn vip_ports(host: &Host, service: &str, port: u16) -> anyhow::Result<[String; 2]> {
    let vip = vip_of(host, service)?;
    let v6 = vip.v6.context("no IPv6 VIP")?;
    Ok([format!("{}:{port}", vip.v4), format!("[{v6}]:{port}")])
}

/// Clients of a port of n1: outside, on n1 itself, and in a task there.
fn clients_of_port(lab: &Lab, port: u16) -> anyhow::Result<KeptSockets> {
    let n1 = lab.host("n1")?;
    KeptSockets::default()
        .with(lab.client()?, None, &node_ports(n1, port))?
        .with(n1, None, &[format!("127.0.0.1:{port}")])?
        .with(n1, Some("caller"), &[n1.at(port)])
}

fn follow_tasks_in_host_mode(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let create = format!(
        "service create vpn --network app --constraint node.hostname==n1 \
         -p published=5000,target=80,protocol=udp,mode=host -- {} serve",
        n1.tool()
    );
    let clients = clients_of_port(lab, 5000)?;
    clients.reach_nobody("the start")?;
    n1.netctl(&create)?.ok()?;
    clients.reach("vpn.1", "the creation")?;

    n1.netctl(&format!("service update vpn -- {} serve --task updated", n1.tool()))?
        .ok()?;
    clients.reach("updated", "an update")?;

    n1.netctl("service scale vpn=0")?.ok()?;
    clients.follow_in_time(lab, None, "scaling to 0")?;
    n1.netctl("service scale vpn=1")?.ok()?;
    clients.follow_in_time(lab, Some("updated"), "scaling back")?;

    n1.netctl("service rm vpn")?.ok()?;
    clients.reach_nobody("the removal")?;
    n1.netctl(&create)?.ok()?;
    clients.reach("vpn.1", "a second creation")
}

/// Leaves the service `first` with the backends `near` on n1, which is unhealthy, and `far` on n2.
fn follow_backends(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    n1.netctl("service create first --network app -p 6000:80/udp -p 10000-12000/udp")?
        .ok()?;
    add_backend(n1, "near", "first", &[80, 10_000])?;
    let clients = clients_of_port(lab, 6000)?
        .with(lab.client()?, None, &node_ports(n2, 6000))?
        .with(lab.client()?, None, &node_ports(n1, 10_000))?
        .with(n1, Some("caller"), &vip_ports(n1, "first", 80)?)?;
    clients.reach("near", "the first backend")?;

    add_backend(n2, "far", "first", &[80, 10_000])?;
    known(lab, "first", 2)?;
    n1.netctl("endpoint update near --healthy false")?.ok()?;
    clients.follow_in_time(lab, Some("far"), "a failed health check")?;
    n1.netctl("endpoint update near --healthy true")?.ok()?;
    n2.netctl("endpoint update far --healthy false")?.ok()?;
    clients.follow_in_time(lab, Some("near"), "a failure on the other node")?;
    n2.netctl("endpoint update far --healthy true")?.ok()?;
    known(lab, "first", 2)?;

    n1.netctl("service update first --sticky source-ip --lb rr")?.ok()?;
    n2.netctl("endpoint drain far")?.ok()?;
    let sticky = clients_of_port(lab, 6000)?.with(lab.client()?, None, &node_ports(n1, 10_000))?;
    sticky.reach("near", "turning sticky")?;
    n2.netctl("endpoint undrain far")?.ok()?;
    n1.netctl("endpoint update near --healthy false")?.ok()?;
    sticky.reach("far", "the failure of a sticky backend")
}

/// With IPVS, these flows begin before the VIP has a virtual server for UDP on the client's node.
fn follow_late_listener(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    n1.netctl("service create statsd --network app --constraint node.hostname==n2 -- sleep 1000")?
        .ok()?;
    known(lab, "statsd", 1)?;
    let clients = KeptSockets::default().with(n1, Some("caller"), &vip_ports(n1, "statsd", 8125)?)?;
    clients.reach_nobody("a backend without a listener")?;
    serve_as(n2, "/run/netd/netns/statsd.1", "late", 8125)?;
    clients.reach("late", "its listener")?;

    add_backend(n1, "successor", "statsd", &[8125])?;
    known(lab, "statsd", 2)?;
    // The task takes no new flows now, but stays a destination. Without a listener it must lose the old ones.
    n2.netctl("endpoint update statsd.1 --weight 0")?.ok()?;
    for server in n2.processes("--task late")? {
        n2.kill_process(server)?;
    }
    clients.follow_in_time(lab, Some("successor"), "the end of the listener")
}

/// netd does not count a listener on loopback, to which these tasks translate their datagrams.
fn follow_hidden_listeners(lab: &Lab) -> anyhow::Result<()> {
    // User-Mode Linux has no nf_tables.
    const TO_LOOPBACK: &str = "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
        rule='-w -t nat -A PREROUTING -p udp --dport 514 -j DNAT --to 127.0.0.1'
        iptables-nft $rule || iptables-legacy $rule";

    let n1 = lab.host("n1")?;
    let add_hidden_backend = |name: &str| {
        n1.attach(name, "app", Some("syslog"))?;
        n1.in_netns(name, &["sh", "-ec", TO_LOOPBACK])?.ok()?;
        let serve = format!("lab-tool serve --task {name} --port 514 --address 127.0.0.1");
        n1.serve_in_netns(name, name, &Vec::from_iter(serve.split(' ')))
    };

    n1.netctl("service create syslog --network app")?.ok()?;
    add_hidden_backend("hidden")?;
    let [ipv4_port, _] = vip_ports(n1, "syslog", 514)?;
    let client = KeptSockets::default().with(n1, Some("caller"), &[ipv4_port])?;
    client.reach("hidden", "the first backend")?;

    add_hidden_backend("hidden-too")?;
    known(lab, "syslog", 2)?;
    n1.netctl("endpoint update hidden --healthy false")?.ok()?;
    client.follow_in_time(lab, Some("hidden-too"), "a failed health check")
}

/// Leaves the service `second` with the backend `other` on n1.
fn follow_ports(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    n1.netctl("service create second --network app")?.ok()?;
    add_backend(n1, "other", "second", &[80, 20_000])?;
    serve_as(n1, "other", "other-port", 6000)?;
    let clients = clients_of_port(lab, 6000)?;
    let of_n2 = KeptSockets::default().with(lab.client()?, None, &node_ports(n2, 6000))?;
    let of_vip = KeptSockets::default().with(n1, Some("caller"), &vip_ports(n1, "second", 6000)?)?;
    clients.reach("far", "opening sockets")?;
    of_n2.reach("far", "opening sockets to n2")?;
    of_vip.reach("other-port", "opening sockets to the VIP")?;

    n2.kill_netd()?;
    n1.netctl("service unpublish first 6000/udp --detach")?.ok()?;
    clients.reach_nobody("unpublishing")?;
    eventually("the port to be published", LIMIT, || {
        Ok(n1
            .netctl("service publish second 6000:80/udp --detach")?
            .ok()?
            .success())
    })?;
    clients.reach("other", "the port's move")?;
    // The task listens on 6000 itself, so its VIP does not translate that port.
    of_vip.reach("other-port", "publishing the VIP's port")?;
    n2.start_netd()?;
    of_n2.reach("other", "a change without netd")?;

    n1.netctl("service unpublish second 6000/udp")?.ok()?;
    clients.follow_in_time(lab, None, "unpublishing again")?;
    n1.netctl("service publish second 6000/udp --mode host")?.ok()?;
    clients.follow_in_time(lab, Some("other-port"), "a new mode and target")
}

/// A client of two services' ranges has a task of its own in each.
fn keep_sticky_ranges_apart(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl("endpoint update near --healthy true")?.ok()?;
    n1.netctl("service update second --sticky source-ip --publish-add 20000-22000/udp")?
        .ok()?;
    known(lab, "first", 2)?;

    let mut tasks = Vec::new();
    for port in [10_000, 20_000].repeat(3) {
        let client = KeptSockets::default().with(lab.client()?, None, &[n1.at(port)])?;
        let (task, _) = until("an answer", LIMIT, || Ok(client.ask_tasks().pop().flatten()))?;
        tasks.push(task);
    }
    ensure!(tasks.chunks(2).all(|pair| pair == &tasks[..2]), "{tasks:?}");
    Ok(())
}

fn follow_port_mappings(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let client = lab.client()?;
    let clients = clients_of_port(lab, 7000)?;
    let peer = bind_in(client, None, &client.at(7001))?;
    let mut buffer = [0; 16];

    // The second container meets what the first one has left.
    for number in 1..=2 {
        let name = &format!("mapped{number}");
        let address = format!("10.77.9.{number}");
        let container = Container::new(n1, name)?
            .mapping(&[("", 7000)])
            .env(&format!("CNI_ARGS=IP={address}"));
        container.call("ADD")?;
        serve_as(n1, name, name, 80)?;
        clients.follow_in_time(lab, Some(name), "adding a container")?;

        // A masqueraded flow keeps its port, unless the entry of the former container still holds that.
        bind_in(n1, Some(name), "0.0.0.0:7001")?.send_to(b"hello", peer.local_addr()?)?;
        let (_, source) = peer.recv_from(&mut buffer)?;
        ensure!(source.port() == 7001, "{name} appears as {source}");

        container.call("DEL")?;
        clients.follow_in_time(lab, None, "deleting a container")?;
        eventually("conntrack to forget the container", LIMIT, || {
            Ok(!tests::tracked_flows(n1)?.contains(&format!("src={address} ")))
        })?;
    }
    Ok(())
}
