//! Names inside a task's namespace.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use tests::{
    SERVICE, create_app_network, create_web, dig, in_cluster, rcode_in, resolve, running, start_resolver,
    task_addresses, vip_of,
};

#[test]
fn services_tasks_unknown_and_foreign_names() {
    in_cluster("names", 2, |lab| {
        let n1 = lab.host("n1")?;
        start_resolver(lab)?;
        create_app_network(n1)?;
        n1.attach("t1", "app", None)?;
        create_web(lab, "app", 2)?;
        let vip = vip_of(n1, SERVICE)?;

        ensure!(resolve(n1, "t1", "web A")? == set([vip.v4]), "web is its VIP");
        ensure!(resolve(n1, "t1", "+tcp web A")? == set([vip.v4]), "also over TCP");
        ensure!(
            resolve(n1, "t1", "WeB. A")? == set([vip.v4]),
            "in any case, with the final dot"
        );
        ensure!(
            resolve(n1, "t1", "web AAAA")? == set([vip.v6.context("web has no IPv6 VIP")?]),
            "IPv6 too"
        );
        eventually("tasks.web to be the backends", Duration::from_secs(10), || {
            Ok(resolve(n1, "t1", "tasks.web A")? == task_addresses(n1)?)
        })?;

        // DNS follows scaling up and down.
        n1.netctl("service scale web=4")?.ok()?;
        running(n1, 4)?;
        eventually("four addresses", Duration::from_secs(10), || {
            let seen = resolve(n1, "t1", "tasks.web A")?;
            Ok(seen.len() == 4 && seen == task_addresses(n1)?)
        })?;
        n1.netctl("service scale web=1")?.ok()?;
        eventually("one address", Duration::from_secs(20), || {
            Ok(resolve(n1, "t1", "tasks.web A")?.len() == 1)
        })?;

        // An unknown cluster name, a cluster name with another record type, and an external name.
        ensure!(rcode(n1, "nosuchservice A")? == "NXDOMAIN", "an unknown name of ours");
        ensure!(rcode(n1, "+tcp nosuchservice A")? == "NXDOMAIN", "over TCP too");
        let none = dig(n1, "t1", "web TXT")?.stdout;
        ensure!(
            none.contains("status: NOERROR") && none.contains("ANSWER: 0"),
            "no such data: {none}"
        );
        ensure!(
            resolve(n1, "t1", "www.example.org A")? == set(["192.0.2.53"]),
            "forwarded to the host's resolver"
        );
        ensure!(
            resolve(n1, "t1", "+tcp www.example.org A")? == set(["192.0.2.53"]),
            "over TCP too"
        );
        ensure!(
            rcode(n1, "missing.example.org A")? == "NXDOMAIN",
            "the resolver's NXDOMAIN comes through"
        );

        public_names_below_a_networks(n1)?;
        a_namespace_made_by_hand(n1)?;
        servers_of_a_service(lab.switch(), n1)?;
        the_hosts_search_and_the_tasks_own_name(n1)?;
        a_server_on_loopback(n1)?;

        // Without the upstream resolver, cluster names still resolve and external ones fail in time.
        lab.switch().sh("ip addr del 198.18.0.1/24 dev br0")?.ok()?;
        ensure!(
            resolve(n1, "t1", "web A")? == set([vip.v4]),
            "own names need no resolver"
        );
        let failed = dig(n1, "t1", "uncached.example.org A")?.stdout;
        ensure!(failed.contains("SERVFAIL") || failed.contains("timed out"), "{failed}");
        a_flood_of_queries_shows_in_the_status(n1)?;

        n1.netctl(&format!("service rm {SERVICE}"))?.ok()?;
        eventually("the name to go", Duration::from_secs(20), || {
            // netd gives the silent resolver 3 s for a name without a dot. glibc waits 5 s, and so does this query.
            Ok(rcode(n1, "+time=5 web A")? == "NXDOMAIN")
        })?;
        Ok(())
    });
}

/// The host's resolver must be silent, so that the queries wait.
fn a_flood_of_queries_shows_in_the_status(n1: &Host) -> anyhow::Result<()> {
    let flood = r"
import socket
client = socket.socket(type=socket.SOCK_DGRAM)
for number in range(2000):
    client.sendto(b'\0\7\1\0\0\1\0\0\0\0\0\0\4%04d\4test\0\0\1\0\1' % number, ('127.0.0.11', 53))
";
    n1.run(&["nsenter", "--net=/run/netns/t1", "python3", "-c", flood])?
        .ok()?;
    eventually("the limit in the status", Duration::from_secs(10), || {
        let status = n1.netctl("status")?.all();
        Ok(status.contains("limit of 1024 distinct queries") && status.contains("/run/netns/t1"))
    })?;
    Ok(())
}

/// A network named like a top-level domain shadows only its services' names.
fn public_names_below_a_networks(n1: &Host) -> anyhow::Result<()> {
    let made = n1.netctl("network create dev")?.ok()?.stdout;
    ensure!(made.contains("warning: .dev is a top-level domain too"), "{made}");
    let made = n1.netctl("network create quiet")?.ok()?.stdout;
    ensure!(!made.contains("warning"), "{made}");
    for name in ["go.dev", "cash.app", "tasks.org"] {
        ensure!(
            resolve(n1, "t1", &format!("{name} A"))? == set(["192.0.2.53"]),
            "{name} is public"
        );
    }
    Ok(())
}

/// `ip netns add` leaves the loopback down. netd must report a namespace where it cannot serve names.
fn a_namespace_made_by_hand(n1: &Host) -> anyhow::Result<()> {
    n1.sh("ip netns add t9")?.ok()?;
    n1.netctl("endpoint add t9 --netns /run/netns/t9 --network app")?.ok()?;
    let seen = n1.sh("nsenter --net=/run/netns/t9 dig @127.0.0.11 +short +time=3 +tries=1 web A")?;
    ensure!(seen.stdout.lines().count() == 1, "web in t9: {}", seen.stdout);

    n1.make_netns("t10")?;
    for port in [53, 60] {
        let listen = format!("127.0.0.11:{port}");
        n1.serve_in_netns(
            "t10",
            &format!("taken{port}"),
            &["lab-tool", "names", "--listen", &listen],
        )?;
    }
    n1.netctl("endpoint add t10 --netns /run/netns/t10 --network app")?
        .ok()?;
    for verb in ["endpoint inspect t10", "status -o json"] {
        let seen = n1.netctl(verb)?.stdout;
        ensure!(seen.contains("cannot listen on 127.0.0.11:53"), "{verb}: {seen}");
    }
    n1.netctl("endpoint rm t10")?.ok()?;
    Ok(())
}

fn the_hosts_search_and_the_tasks_own_name(n1: &Host) -> anyhow::Result<()> {
    n1.run(&["sh", "-c", "echo search corp.example >> /etc/resolv.conf"])?
        .ok()?;
    eventually("the host's search domain", Duration::from_secs(10), || {
        Ok(n1
            .netctl("endpoint inspect t9")?
            .ok()?
            .stdout
            .contains("search corp.example"))
    })?;
    let script = "getent ahostsv4 db1; hostname -i; hostname -f; exec sleep 1000";
    n1.run(&[
        "netctl",
        "service",
        "create",
        "own",
        "--network",
        "app",
        "--hostname",
        "own-1.lab",
        "--",
        "sh",
        "-c",
        script,
    ])?
    .ok()?;
    eventually("the task to know its name", Duration::from_secs(10), || {
        let said = n1.netctl("service logs own")?.ok()?.stdout;
        Ok(said.contains("192.0.2.53") && said.contains("10.77.") && said.contains("own-1.lab"))
    })?;
    eventually("its name in another task", Duration::from_secs(10), || {
        Ok(resolve(n1, "t1", "own-1.lab A")?
            .iter()
            .any(|a| a.starts_with("10.77.")))
    })?;
    n1.netctl("service rm own")?.ok()?;
    Ok(())
}

/// It can be the task's own resolver, but no published port reaches it.
fn a_server_on_loopback(n1: &Host) -> anyhow::Result<()> {
    let flags = "-d --network app --constraint node.hostname==n1 --dns 127.0.0.1 -p 5353:53/udp";
    let command = format!("{} names --listen 127.0.0.1:53 --v4 192.0.2.7", n1.tool());
    n1.netctl(&format!("service create inner {flags} -- {command}"))?.ok()?;
    eventually("the reason", Duration::from_secs(10), || {
        let listed = n1.netctl("service ps inner")?.stdout;
        Ok(listed.contains("the listener on 53/udp is on loopback only"))
    })?;
    let seen = n1.sh("nsenter --net=/run/netd/netns/inner.1 dig @127.0.0.11 +short www.example.org")?;
    ensure!(seen.stdout.trim() == "192.0.2.7", "{seen:?}");
    n1.netctl("service rm inner")?.ok().map(drop)
}

/// The host's answer for `www.example.org` is in the cache by now.
fn servers_of_a_service(switch: &Host, n1: &Host) -> anyhow::Result<()> {
    let listen = switch.at_v6(53);
    switch.serve(
        "other-names",
        &["lab-tool", "names", "--listen", &listen, "--v4", "192.0.2.99"],
    )?;
    n1.netctl("network create closed --internal")?.ok()?;
    for (name, network, foreign) in [("open", "app", "192.0.2.99"), ("shut", "closed", "")] {
        let flags = format!(
            "--network {network} --dns {} --constraint node.hostname==n1",
            switch.v6()
        );
        n1.netctl(&format!("service create {name} {flags} -- sleep 1000"))?
            .ok()?;
        let vip = vip_of(n1, name)?.v4.to_string();
        for (query, expected) in [
            ("www.example.org", foreign),
            ("+tcp a.example.org", foreign),
            (name, &vip),
        ] {
            let seen = n1
                .sh(&format!(
                    "nsenter --net=/run/netd/netns/{name}.1 dig @127.0.0.11 +short {query}"
                ))?
                .ok()?
                .stdout;
            ensure!(seen.trim() == expected, "{query} in {name}: {seen}");
        }
    }
    ensure!(
        resolve(n1, "t1", "a.example.org A")? == set(["192.0.2.53"]),
        "separate caches"
    );
    Ok(())
}

fn rcode(host: &Host, words: &str) -> anyhow::Result<String> {
    Ok(rcode_in(&dig(host, "t1", words)?.stdout).to_owned())
}

fn set<T: ToString>(all: impl IntoIterator<Item = T>) -> BTreeSet<String> {
    all.into_iter().map(|a| a.to_string()).collect()
}

#[test]
fn names_have_no_ipv6_address_while_their_tasks_refuse_it() {
    in_cluster("ipv4-only", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        create_app_network(n1)?;
        n1.attach("t1", "app", None)?;
        n1.netctl("service create old --network app --replicas 0 --alias legacy")?
            .ok()?;
        let backend = n2.attach("box", "app", Some("old"))?;
        // The port stays the same, so that only the family changes the row.
        for (address, family, records) in [("0.0.0.0", "AF_INET", 0), ("::", "AF_INET6", 1)] {
            let server = format!(
                "import signal, socket\ns = socket.create_server(('{address}', 80), family=socket.{family})\n\
                 print('ready', flush=True)\nsignal.pause()"
            );
            n2.serve_in_netns(&backend.netns, family, &["python3", "-c", &server])?;
            for name in ["old", "+tcp old", "tasks.old", "legacy.app"] {
                eventually(
                    &format!("{records} AAAA records of {name}"),
                    Duration::from_secs(20),
                    || {
                        let count = |kind| anyhow::Ok(resolve(n1, "t1", &format!("{name} {kind}"))?.len());
                        Ok(count("A")? == 1 && count("AAAA")? == records)
                    },
                )?;
            }
            ensure!(rcode(n1, "old AAAA")? == "NOERROR");
        }
        Ok(())
    });
}
