//! What is closed to tasks beyond their own networks: published ports whose targets policy denies, and metadata.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab};

use super::scene::{Client, PEER, Probe, expect};

/// The lab's switch has these addresses, and plays the metadata service.
const METADATA: [&str; 2] = ["fd00:ec2::254", "100.100.100.200"];
/// An address in a prefix that n1 has only by a route.
const ROUTED: &str = "198.19.7.9";

pub(super) fn run_all(host: &Host, lines: &[&str]) -> Result<()> {
    lines.iter().try_for_each(|line| host.netctl(line)?.ok().map(drop))
}

fn says(host: &Host, line: &str, succeeds: bool, text: &str) -> Result<()> {
    let output = host.netctl(line)?;
    ensure!(
        output.success() == succeeds && output.all().contains(text),
        "{line}: {output:?}"
    );
    Ok(())
}

#[test]
fn published_ports_are_no_way_past_policy() {
    tests::in_cluster("calls", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        n1.sh("ip route add local 198.19.7.0/24 dev lo")?.ok()?;
        run_all(
            n1,
            &[
                "network create app --ipv6 --subnet 10.77.0.0/16",
                "service create db --network app --replicas 0 --policy-in enforce",
                "service create web --network app --replicas 0",
                "service create cron --network app --replicas 0",
                "policy allow web db",
            ],
        )?;
        let db = Client::attach(n2, "db")?;
        n2.serve_in_netns(&db.at.netns, "db", &["python3", "-S", PEER, "serve"])?;
        run_all(
            n1,
            &[
                "service publish db 8080:80",
                "service publish db 80-81/udp",
                "service publish db published=9081,target=81,mode=host",
            ],
        )?;
        let web = Client::attach(n1, "web")?;
        let cron = Client::attach(n1, "cron")?;
        let port = n2.at(8080);

        for (client, result) in [(&web, "passes"), (&cron, "refused")] {
            client.expect(&calls_at(n2, result))?;
            client.expect(&[("tcp", ROUTED.to_owned(), 8080, result)])?;
        }
        expect(lab.client()?, None, &calls_at(n2, "passes"))?;
        says(n1, &format!("policy check cron {port}"), false, "cron db:80")?;
        says(n1, "cluster update protection=standard", false, "netctl policy allow")?;
        says(
            n1,
            &format!("trace cron-n1 {port} --timeout 500ms"),
            false,
            "netctl policy allow cron db:80",
        )?;
        says(n1, "policy learn", true, "netctl policy allow cron db:80")?;

        n1.kill_netd()?;
        cron.expect(&calls_at(n2, "refused"))?;
        n1.start_netd()?;
        ensure!(
            tests::status(n1)?.writes.total == 0,
            "netd did not recognise its own entries"
        );
        run_all(n1, &["service update db --policy-in audit"])?;
        cron.expect(&calls_at(n2, "passes"))
    });
}

#[test]
fn a_new_port_opens_when_its_callers_have_its_policy() {
    tests::in_cluster("newport", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        run_all(
            n1,
            &[
                "network create app --ipv6 --subnet 10.77.0.0/16",
                "service create db --network app --replicas 0 --policy-in enforce --publish 80-81/udp",
                "service create cron --network app --replicas 0",
            ],
        )?;
        let db = Client::attach(n1, "db")?;
        n1.serve_in_netns(&db.at.netns, "db", &["python3", "-S", PEER, "serve"])?;
        let cron = Client::attach(n2, "cron")?;
        let new_port = |result| [("tcp", n1.v4().to_string(), 8080, result)];

        // The slowest node that there can be.
        n2.kill_netd()?;
        says(n1, "service publish db 8080:80", false, "a new port of db")?;
        cron.expect(&new_port("refused"))?;
        expect(lab.client()?, None, &new_port("refused"))?;
        expect(lab.client()?, None, &[("udp", n1.v4().to_string(), 81, "passes")])?;

        n2.start_netd()?;
        run_all(n1, &["service publish db published=9081,target=81,mode=host"])?;
        expect(lab.client()?, None, &calls_at(n1, "passes"))?;
        cron.expect(&calls_at(n1, "refused"))
    });
}

fn calls_at(node: &Host, result: &'static str) -> Vec<Probe> {
    let mut probes = Vec::new();
    for address in [node.v4().to_string(), node.v6().to_string()] {
        for (kind, port) in [("tcp", 8080), ("udp", 81), ("tcp", 9081)] {
            probes.push((kind, address.clone(), port, result));
        }
    }
    probes
}

#[test]
fn metadata_is_closed_until_a_service_opens_it() {
    tests::in_cluster("metadata", 1, |lab| {
        start_mock(lab)?;
        let n1 = lab.host("n1")?;
        run_all(
            n1,
            &[
                "network create app --ipv6 --subnet 10.77.0.0/16",
                "service create vpn --network app --replicas 0 --gateway",
                "service create web --network app --replicas 0",
                "service create mail --network app --replicas 0 --egress vpn",
            ],
        )?;
        let vpn = Client::attach(n1, "vpn")?;
        let web = Client::attach(n1, "web")?;
        let mail = Client::attach(n1, "mail")?;
        let plain = Client::attach(n1, "plain")?;

        // A second mock stands for the metadata of a host behind the gateway. `plain` has a route there.
        let next_hops = [
            vpn.at.v6.context("the gateway has no IPv6 address")?.to_string(),
            vpn.at.v4.clone(),
        ];
        for (address, next_hop) in METADATA.into_iter().zip(next_hops) {
            n1.sh_in(Some(&vpn.at.netns), &format!("ip address add {address} dev lo"))?
                .ok()?;
            n1.sh_in(Some(&plain.at.netns), &format!("ip route add {address} via {next_hop}"))?
                .ok()?;
        }
        n1.serve_in_netns(&vpn.at.netns, "behind", &["python3", "-S", PEER, "serve"])?;

        let expect_all = |clients: &[&Client<'_>], result| {
            let probes = METADATA.map(|address| ("tcp", address.to_owned(), 80, result));
            clients.iter().try_for_each(|client| client.expect(&probes))
        };
        expect_all(&[&web, &mail, &plain], "dropped")?;
        for to in [format!("[{}]:80", METADATA[0]), format!("{}:80", METADATA[1])] {
            says(n1, &format!("policy check web {to}"), false, "--allow-link-local")?;
        }

        // Only the node's own mock is left, so `mail` must not take its way out.
        for address in METADATA {
            n1.sh_in(Some(&vpn.at.netns), &format!("ip address flush dev lo to {address}"))?
                .ok()?;
        }
        let open = format!("--allow-link-local {}", METADATA.join(","));
        run_all(n1, &[&format!("service update mail --policy-out enforce {open}")])?;
        expect_all(&[&mail], "passes")?;
        expect_all(&[&web], "dropped")?;

        n1.kill_netd()?;
        n1.start_netd()?;
        ensure!(
            tests::status(n1)?.writes.total == 0,
            "netd did not recognise its own rules"
        );
        run_all(n1, &[&format!("service update web {open}")])?;
        expect_all(&[&web], "passes")
    });
}

/// The nodes' default routes end at the switch, so no packet can reach a real metadata service.
fn start_mock(lab: &Lab) -> Result<()> {
    let switch = lab.switch();
    let routes_out = switch
        .script("ip route show default; ip -6 route show default", &[])?
        .stdout;
    ensure!(routes_out.trim().is_empty(), "the lab has a way out: {routes_out}");

    for address in METADATA {
        switch.sh(&format!("ip address add {address} dev lo"))?.ok()?;
    }
    switch.serve("metadata", &["python3", "-S", PEER, "serve"]).map(drop)
}
