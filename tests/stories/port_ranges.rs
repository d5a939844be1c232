//! Wide ranges of published ports, ports on loopback, and addresses that are only `local` routes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{address_kept, all_answered, create_app_network, in_cluster, inspect_service, tally};

use crate::published_ports::refused;

const PATIENCE: Duration = Duration::from_secs(60);

/// One task on n2. It listens on both ends of 10000-30000, and beside them.
fn create(lab: &Lab, flags: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;
    let line = format!("netctl service create web --network app --constraint node.hostname==n2 {flags} -- sh -c");
    let script = format!(
        "for p in 9999 10000 30000 30001; do {} serve --one-thread --port $p & done; wait",
        n1.tool()
    );
    n1.run(&Vec::from_iter(line.split(' ').chain([script.as_str()])))?
        .ok()?;
    eventually("the task to listen", PATIENCE, || {
        Ok(inspect_service(n1, "web")?
            .backends
            .iter()
            .any(|b| b.in_use && b.listening.len() == 8))
    })?;
    tests::known(lab, "web", 1)
}

fn answers(client: &Host, to: &str) -> Result<()> {
    for udp in ["", "--udp"] {
        address_kept(client, None, &format!("--to {to} -n 3 {udp}"))?;
    }
    Ok(())
}

fn is_unanswered(client: &Host, to: &str) -> Result<()> {
    let seen = tally(client, None, &format!("--to {to} -n 1 --timeout-ms 500"))?;
    ensure!(seen.ok() == 0, "{to}: {seen}");
    Ok(())
}

fn says(host: &Host, command: &str, words: &str) -> Result<()> {
    let said = host.netctl(command)?.all();
    ensure!(said.contains(words), "{command}: {said}");
    Ok(())
}

#[test]
fn a_range_is_one_entry() {
    in_cluster("ranges", 2, |lab| {
        create(lab, "--publish 10000-30000")?;
        through_the_mesh(lab).context("ingress")?;
        conflicts(lab).context("conflicts")?;
        options(lab).context("options")?;
        in_host_mode(lab).context("host mode")
    });
}

fn through_the_mesh(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let client = lab.client()?;
    n1.netctl("service publish 10000-30000/udp")?.ok()?;
    n1.attach("t1", "app", None)?;
    says(n1, "service ls", " 10000-30000/tcp,10000-30000/udp ")?;
    for node in lab.nodes() {
        answers(client, &node.at(10_000))?;
        answers(client, &node.at_v6(30_000))?;
        refused(client, &node.at(9_999))?;
        refused(client, &node.at(30_001))?;
        all_answered(node, None, "--to 127.0.0.1:30000 -n 3")?;
        all_answered(n1, Some("t1"), &format!("--to {} -n 3 --udp", node.at(30_000)))?;
    }
    let trace = n1.netctl("trace n1 web:30000")?.ok()?.stdout;
    ensure!(trace.contains("web.1"), "{trace}");

    client.serve("resolver", &["lab-tool", "serve", "--port", "53"])?;
    let ask = format!(
        "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.settimeout(1); \
         s.bind(('', 15000)); s.connect(('{}', 53)); s.send(b'WHO'); print(s.recv(999))",
        client.v4()
    );
    eventually("the host's own query from a port of the range", PATIENCE, || {
        Ok(n1.run(&["python3", "-c", &ask])?.ok()?.stdout.contains(client.name()))
    })?;

    n1.netctl("service unpublish 10000")?.ok()?;
    refused(client, &n1.at(10_000))?;
    answers(client, &n1.at(30_000))?;
    n1.netctl("service update web --publish-add 9000-10000")?.ok()?;
    says(n1, "service ls", " 9000-30000/tcp,10000-30000/udp ")
}

fn conflicts(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    says(
        n1,
        "service create api --publish 29000-31000/udp",
        "netctl service unpublish web 29000-30000/udp",
    )?;
    says(n1, "service publish web 31000-33000:1-2001", "more than 1000")?;
    n1.netctl("service publish web 40000-50000/udp")?.ok()?;
    let reserved = n2.sh("cat /proc/sys/net/ipv4/ip_local_reserved_ports")?.stdout;
    ensure!(reserved.trim() == "40000-50000", "{reserved}");
    n2.serve("late", &["lab-tool", "serve", "--port", "45000"])?;
    eventually("doctor to name the late listener", PATIENCE, || {
        says(n2, "doctor", "publishes 40000-50000/udp, so lab-tool").map(|()| true)
    })?;
    says(n1, "service publish web 44000-46000", "listened on by lab-tool")?;
    let body = r#"{"service":"web","port":{"published":44000,"target":44000,"proto":"tcp"}}"#;
    let url = "http://netd/v1/publish?last=46000&take_from=lab-tool";
    n1.run(&[
        "curl",
        "-sS",
        "--fail-with-body",
        "--unix-socket",
        "/run/netd/netd.sock",
        "--json",
        body,
        url,
    ])?
    .ok()?;
    n1.netctl("service unpublish 44000-46000")?.ok().map(drop)
}

fn options(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let client = lab.client()?;
    n1.netctl("service update web --allow-from 192.0.2.0/24")?.ok()?;
    is_unanswered(client, &n1.at(30_000))?;
    all_answered(n1, Some("t1"), &format!("--to {} -n 3", n1.at(30_000)))?;
    let flags = format!(
        "--allow-from-add {}/32 --source-ip masquerade --sticky source-ip",
        client.v4()
    );
    n1.netctl(&format!("service update web {flags}"))?.ok()?;
    for node in lab.nodes() {
        let seen = all_answered(client, None, &format!("--to {} -n 3", node.at(30_000)))?;
        ensure!(seen.address_kept == 0, "{seen}");
    }
    n1.netctl("service update web --allow-from-add ::/0 --source-ip preserve")?
        .ok()
        .map(drop)
}

fn in_host_mode(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    let client = lab.client()?;
    n1.netctl("service publish web 10000-30000 --mode host")?.ok()?;
    n1.netctl("service publish web published=10000-30000,target=10000-30000,protocol=udp,mode=host")?
        .ok()?;
    answers(client, &n2.at(30_000))?;
    answers(client, &n2.at_v6(10_000))?;
    refused(client, &n1.at(30_000))?;
    n1.netctl("service update web --publish-rm 9000-30000")?.ok()?;
    refused(client, &n2.at(30_000))
}

#[test]
fn on_local_routes_and_on_loopback() {
    in_cluster("local-routes", 2, |lab| {
        let n1 = lab.host("n1")?;
        let client = lab.client()?;
        create(
            lab,
            "-p 80:9999 -p 80:9999/udp -p 10000-30000 -p 10000-30000/udp -p 127.0.0.1:5432:30001",
        )?;
        // The task runs on the second node.
        for (n, node) in lab.nodes().iter().enumerate() {
            client
                .sh(&format!("ip route add 198.19.{n}.0/24 via {}", node.v4()))?
                .ok()?;
            client
                .sh(&format!("ip route add fd19:{n}::/64 via {}", node.v6()))?
                .ok()?;
            for (route, address) in [
                (format!("198.19.{n}.1"), format!("198.19.{n}.1")),
                (format!("198.19.{n}.128/25"), format!("198.19.{n}.200")),
                (format!("fd19:{n}::/96"), format!("[fd19:{n}::7]")),
            ] {
                node.sh(&format!("ip route add local {route} dev lo proto 66"))?.ok()?;
                eventually(&route, PATIENCE, || {
                    answers(client, &format!("{address}:80")).map(|()| true)
                })?;
                answers(client, &format!("{address}:30000"))?;
            }
        }
        n1.netctl("service publish web 198.19.0.128:81:9999")?.ok()?;
        address_kept(client, None, "--to 198.19.0.128:81 -n 3")?;
        refused(client, "198.19.0.129:81")?;
        all_answered(n1, None, "--to 198.19.0.1:80 -n 3")?;

        // A task on the server's network reaches the prefixes too.
        n1.attach("t1", "app", None)?;
        for to in [
            "198.19.0.200:80",
            "198.19.0.200:30000",
            "[fd19::7]:80",
            "198.19.0.128:81",
        ] {
            all_answered(n1, Some("t1"), &format!("--to {to} -n 3"))?;
        }
        all_answered(n1, Some("t1"), "--to 198.19.0.200:80 -n 3 --udp")?;

        let trace = n1.netctl("trace n1 198.19.0.200:30000")?.ok()?.stdout;
        ensure!(trace.contains("web.1"), "{trace}");
        n1.sh("ip route del local 198.19.0.128/25 dev lo")?.ok()?;
        eventually("the prefix to go", PATIENCE, || {
            is_unanswered(client, "198.19.0.200:80").map(|()| true)
        })?;

        // Not even a neighbour whose 127.0.0.1 leads to the node reaches a port there.
        all_answered(n1, None, "--to 127.0.0.1:5432 -n 3")?;
        refused(client, &n1.at(5432))?;
        client
            .run(&["sh", "-c", "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet"])?
            .ok()?;
        client.sh("ip address del 127.0.0.1/8 dev lo")?.ok()?;
        client
            .sh(&format!("ip route add 127.0.0.1 via {}", lab.host("n2")?.v4()))?
            .ok()?;
        is_unanswered(client, "127.0.0.1:5432")?;
        let sockets = "nsenter --net=/run/netd/netns/web.1 ss -Hnt state syn-recv sport = :30001";
        let half_open = lab.host("n2")?.sh(sockets)?.ok()?.stdout;
        ensure!(half_open.is_empty(), "the SYN has reached the task: {half_open}");
        Ok(())
    });
}
