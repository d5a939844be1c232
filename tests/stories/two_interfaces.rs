//! Hosts with two cards that forward nothing by themselves: tasks reach what is behind either, and are reached by either.

use std::time::Duration;

use anyhow::ensure;
use lab::{HostKind, Options, eventually};
use tests::{address_kept, all_answered, create_app_network, create_web, in_lab, in_lab_with, tally};

#[test]
fn a_second_card_leads_to_tasks_and_back() {
    let options = Options {
        nodes: 2,
        kind: Some(HostKind::TwoCards),
        ..Options::default()
    };
    in_lab_with("cards", options, |lab| {
        // Each host has two addresses, so the cluster is told which.
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.attach("t1", "app", None)?;
        lab.switch().serve("beyond", &["lab-tool", "serve", "--port", "7000"])?;
        let (v4, v6) = n1.beyond();
        for to in [format!("{v4}:7000"), format!("[{v6}]:7000")] {
            for udp in ["", "--udp"] {
                all_answered(n1, Some("t1"), &format!("--to {to} -n 20 {udp}"))?;
            }
        }

        create_web(lab, "app", 2)?;
        n1.netctl("service publish web 40000:80")?.ok()?;
        for node in lab.nodes() {
            let (v4, v6) = node.second();
            for to in [format!("{v4}:40000"), format!("[{v6}]:40000")] {
                let seen = address_kept(lab.switch(), None, &format!("--to {to} -n 40"))?;
                ensure!(seen.answered.len() == 2, "both tasks answer at {}: {seen}", node.name());
            }
        }
        // A reply to a task must not be taken for a client's packet.
        let reserved = "nsenter --net=/run/netns/t1 -- cat /proc/sys/net/ipv4/ip_local_reserved_ports";
        let is_reserved = |port: &'static str| {
            eventually(
                "the task's namespace to follow what is published",
                Duration::from_secs(10),
                || Ok(n1.sh(reserved)?.ok()?.stdout.trim() == port),
            )
        };
        is_reserved("40000")?;
        n1.kill_netd()?;
        n1.start_netd()?;
        n1.netctl("service unpublish 40000")?.ok()?;
        is_reserved("")?;
        Ok(())
    });
}

/// Gives the host a bridge with the machines `lan1` and `lan2`.
const CREATE_LAN: &str = "
echo 0 >/proc/sys/net/ipv4/ip_forward; echo 0 >/proc/sys/net/ipv6/conf/all/forwarding
ip link add lan type bridge; ip link set lan up
ip address add 198.19.9.254/24 dev lan; ip address add fd19:9::fe/64 dev lan nodad
for n in 1 2; do
    ip netns add lan$n; ip link add port$n type veth peer name eth0 netns lan$n; ip link set port$n master lan up
    ip -n lan$n address add 198.19.9.$n/24 dev eth0; ip -n lan$n address add fd19:9::$n/64 dev eth0 nodad
    ip -n lan$n link set eth0 up
    ip -n lan$n route add default via 198.19.9.254; ip -n lan$n route add default via fd19:9::fe
done";
const IN_LAN: [&str; 2] = ["198.19.9.1:7000", "[fd19:9::1]:7000"];

#[test]
fn a_host_is_a_router_only_while_others_turn_forwarding_on() {
    in_lab("no-router", 1, |lab| {
        let n1 = lab.host("n1")?;
        let client = lab.client()?;
        n1.script(CREATE_LAN, &[])?;
        n1.serve_in_netns("lan1", "lan", &["lab-tool", "serve", "--port", "7000"])?;
        let routes = "ip route add 198.19.9.0/24 via $1; ip route add fd19:9::/64 via $2";
        client.script(routes, &[&n1.v4().to_string(), &n1.v6().to_string()])?;
        lab.form_cluster()?;
        create_app_network(n1)?;
        n1.attach("t1", "app", None)?;

        let passes = |host, netns, to| {
            Ok::<_, anyhow::Error>(tally(host, netns, &format!("--to {to} -n 1 --timeout-ms 700"))?.ok() == 1)
        };
        let expect = |when: &str, expected: [bool; 2]| {
            eventually(when, Duration::from_secs(30), || {
                for (to, is_open) in IN_LAN.into_iter().zip(expected) {
                    ensure!(passes(n1, Some("t1"), to)?, "the task does not reach {to}");
                    ensure!(passes(n1, Some("lan2"), to)?, "the bridge does not carry {to}");
                    ensure!(passes(client, None, to)? == is_open, "{to} must be open: {is_open}");
                }
                Ok(true)
            })
        };
        let set_switch = |key, value| n1.script("echo $2 >/proc/sys/net/$1", &[key, value]);

        expect("a host that forwards nothing", [false, false])?;
        n1.kill_netd()?;
        expect("a stopped netd", [false, false])?;
        n1.start_netd()?;
        expect("a restart", [false, false])?;
        set_switch("ipv4/ip_forward", "1")?;
        expect("Docker's start", [true, false])?;
        set_switch("ipv6/conf/all/forwarding", "1")?;
        expect("a VPN's start", [true, true])?;
        set_switch("ipv4/ip_forward", "0")?;
        set_switch("ipv6/conf/all/forwarding", "0")?;
        expect("their end", [false, false])?;

        n1.netctl("cluster leave --force")?.ok()?;
        let switches = "cd /proc/sys/net; cat ipv?/conf/eth0/*forwarding ipv?/conf/lan/*forwarding | sort -u";
        let values = n1.script(switches, &[])?.stdout;
        ensure!(values.trim() == "0", "forwarding stays on: {values}");
        Ok(())
    });
}
