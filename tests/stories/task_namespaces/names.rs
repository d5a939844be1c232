//! Queries to a service's own DNS servers, and for names without a dot.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{containers::in_task, create_app_network, dig, in_cluster, rcode_in, resolve, start_resolver};

use super::LIMIT;

/// The lab's own server listens here, on n1.
const LINK_LOCAL: &str = "169.254.20.10";
const OWN_ANSWER: &str = "192.0.2.99";

#[test]
fn names_resolve_as_under_docker() {
    in_cluster("own-servers", 1, |lab| {
        let n1 = lab.host("n1")?;
        start_resolver(lab)?;
        create_app_network(n1)?;
        names_without_a_dot(n1).context("without a dot")?;
        own_servers(lab).context("--dns")
    });
}

fn names_without_a_dot(n1: &Host) -> Result<()> {
    n1.netctl("network create closed --internal")?.ok()?;
    n1.netctl("service create nas-service --network closed --alias nas-alias")?
        .ok()?;
    n1.attach("open", "app", None)?;
    n1.attach("shut", "closed", None)?;

    // The kernel's program sees only the queries over UDP. The lab's resolver knows every name that begins with `nas`.
    for transport in ["+notcp", "+tcp"] {
        for (netns, name, expected) in [
            ("open", "nas", "NOERROR"),
            ("open", "printer", "NXDOMAIN"),
            ("open", "nas-service", "NOERROR"),
            ("open", "nas-alias", "NOERROR"),
            ("shut", "nas", "NXDOMAIN"),
            ("shut", "nas-alias", "NOERROR"),
        ] {
            let reply = dig(n1, netns, &format!("{transport} {name} A"))?.stdout;
            ensure!(rcode_in(&reply) == expected, "in {netns}: {reply}");
        }
    }

    n1.netctl("service create nas --network app")?.ok()?;
    let vip = tests::vip_of(n1, "nas")?.v4.to_string();
    eventually("the service to hide the cached host", LIMIT, || {
        Ok(resolve(n1, "open", "+tcp nas A")?.contains(&vip))
    })
    .map(drop)
}

fn own_servers(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let outside = lab.client()?;
    n1.sh(&format!("ip address add {LINK_LOCAL}/32 dev lo"))?.ok()?;
    for (host, name, listen) in [
        (outside, "v4", outside.at(53)),
        (outside, "v6", outside.at_v6(53)),
        (n1, "link-local", format!("{LINK_LOCAL}:53")),
        (n1, "other-port", format!("{LINK_LOCAL}:54")),
    ] {
        host.serve(name, &["lab-tool", "names", "--listen", &listen, "--v4", OWN_ANSWER])?;
    }

    let services = [
        ("four", "app --policy-out enforce", outside.v4().to_string()),
        ("six", "app --policy-out enforce", outside.v6().to_string()),
        ("guarded", "app --policy-out enforce", LINK_LOCAL.to_owned()),
        ("cloud", "app", LINK_LOCAL.to_owned()),
        ("ipv4-only", "default", outside.v6().to_string()),
    ];
    for (name, flags, server) in &services {
        n1.netctl(&format!(
            "service create {name} --network {flags} --dns {server} -- sleep 1000"
        ))?
        .ok()?;
        n1.netctl(&format!("policy allow {name} outside:443"))?.ok()?;
        eventually(&format!("an answer for {name}"), LIMIT, || {
            is_answered(n1, name, "udp.example.org")
        })?;
        ensure!(is_answered(n1, name, "truncated.example.org")?, "{name} over TCP");
    }

    for (name, words) in [
        ("four", format!("@{} direct.example.org", outside.v4())),
        ("cloud", format!("@{LINK_LOCAL} -p 54 +time=1 direct.example.org")),
    ] {
        ensure!(!is_answered(n1, name, &words)?, "{name} reaches {words}");
    }

    n1.sh("iptables-legacy -w -I INPUT ! -i lo -p udp --dport 53 -j DROP")?
        .ok()?;
    ensure!(
        is_answered(n1, "cloud", "firewall.example.org")?,
        "the host's firewall hides its server"
    );

    // The answer for `guarded`, which names the same server, must not reach `cloud` through the cache.
    ensure!(is_answered(n1, "guarded", "closed.example.org")?);
    for (name, kill_switch) in [
        ("four", "ip rule add ipproto udp dport 53 prohibit"),
        ("six", "ip -6 route del default"),
        ("cloud", "iptables-legacy -w -A OUTPUT -o eth0 -j DROP"),
        ("ipv4-only", "ip route del default"),
    ] {
        in_task(n1, &format!("{name}.1"), kill_switch)?;
        ensure!(
            !is_answered(n1, name, "closed.example.org")?,
            "a query has passed `{kill_switch}`"
        );
    }
    Ok(())
}

fn is_answered(n1: &Host, service: &str, words: &str) -> Result<bool> {
    let script = format!("dig +short +time=5 +tries=1 {words} || true");
    Ok(in_task(n1, &format!("{service}.1"), &script)? == OWN_ANSWER)
}
