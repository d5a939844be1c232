//! Namespaces on different nodes, on one network.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, HostKind, OUTSIDE_V4, eventually};
use tests::{
    address_kept, all_answered, answers_ping, by_ipvs, counter, create_app_network, fetch_whole, grows, in_cluster,
    ping_from_foreign_source, send_vxlan, status, tally,
};

#[test]
fn attached_namespaces_talk_and_strangers_do_not() {
    in_cluster("overlay", 2, |lab| {
        let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
        create_app_network(n1)?;
        n1.netctl("network create other --subnet 10.78.0.0/16")?.ok()?;
        let t1 = n1.attach("t1", "app", None)?;
        let t2 = n2.attach("t2", "app", None)?;
        let t3 = n1.attach("t3", "app", None)?;
        let stranger = n2.attach("stranger", "other", None)?;
        let v6 = t2.v6.clone().context("t2 has no IPv6 address")?;
        ensure!(t1.v4 != t2.v4 && t1.v4 != t3.v4, "addresses are unique");
        n2.serve_in_netns("t2", "t2", &["lab-tool", "serve", "--port", "9000", "--task", "t2"])?;
        n1.serve_in_netns("t3", "t3", &["lab-tool", "serve", "--port", "9000", "--task", "t3"])?;
        answers_ping(n1, "t1", &t2.v4)?;

        // Ping, TCP and UDP, IPv4 and IPv6, to another node and to the same one.
        for address in [&t2.v4, &v6, &t3.v4] {
            n1.in_netns("t1", &["ping", "-c", "5", "-i", "0.05", "-W", "1", address])?
                .ok()?;
        }
        let t3v6 = t3.v6.context("t3 has no IPv6 address")?;
        for to in [
            &format!("{}:9000", t2.v4),
            &format!("[{v6}]:9000"),
            &format!("{}:9000", t3.v4),
            &format!("[{t3v6}]:9000"),
        ] {
            for udp in ["", "--udp"] {
                address_kept(n1, Some("t1"), &format!("--to {to} -n 50 {udp}"))?;
            }
        }
        // Large packets too: the whole MTU, and a stream.
        let mtu = mtu(n1)?;
        ensure!((1200..1500).contains(&mtu), "room for the tunnel's header: MTU {mtu}");
        let payload = (mtu - 28).to_string();
        n1.in_netns(
            "t1",
            &["ping", "-c", "3", "-i", "0.05", "-M", "do", "-s", &payload, &t2.v4],
        )?
        .ok()?;
        fetch_whole(n1, Some("t1"), &format!("{}:9000", t2.v4), 20_000_000)?;

        // The outside, masqueraded.
        lab.switch()
            .serve("outside", &["lab-tool", "serve", "--port", "8000", "--task", "outside"])?;
        let out = all_answered(n1, Some("t1"), &format!("--to {OUTSIDE_V4}:8000 -n 10"))?;
        ensure!(
            out.seen_as.keys().all(|ip| *ip == std::net::IpAddr::from(n1.v4())),
            "seen as the node: {out}"
        );

        others(&[n1, n2], &format!("{}:9000", t2.v4))?;

        // Networks are isolated from each other.
        ensure!(
            !n2.in_netns("stranger", &["ping", "-c", "1", "-W", "1", &t2.v4])?
                .success(),
            "other -> app is closed"
        );
        ensure!(
            !n1.in_netns("t1", &["ping", "-c", "1", "-W", "1", &stranger.v4])?
                .success(),
            "app -> other is closed"
        );

        // Send VXLAN (RFC 7348) from a non-member, and a forged source from a task. IPVS has no drop counters; the
        // routed tests in `kernel` cover it.
        let told = !by_ipvs();
        let before = counter(n2, "drop_vxlan_from_stranger")?;
        send_vxlan(client, n2, 10)?;
        if told {
            grows(n2, "drop_vxlan_from_stranger", before, 10)?;
        }
        let before = counter(n1, "drop_task_source_not_its_own")?;
        let answered = ping_from_foreign_source(n1, "t1", &t2.v4, 3)?;
        ensure!(!answered, "a foreign source got through");
        if told {
            grows(n1, "drop_task_source_not_its_own", before, 3)?;
        }

        // netd's routes must not make tasks reachable from the underlay.
        ensure!(
            !client.sh(&format!("ping -c 1 -W 1 {}", t2.v4))?.success(),
            "tasks are not on the underlay"
        );

        // The node's IPsec policies apply to the tunnel at once; this one blocks it. The BPF programs must not bypass
        // them.
        let policy = format!("src {}/32 dst {}/32 proto udp dport 4789 dir out", n1.v4(), n2.v4());
        n1.sh(&format!("ip xfrm policy add {policy} action block"))?.ok()?;
        let reached = || Ok(n1.in_netns("t1", &["ping", "-c", "1", "-W", "1", &t2.v4])?.success());
        eventually("the policy to hold", Duration::from_secs(10), || Ok(!reached()?))?;
        let ping = n1.in_netns("t1", &["ping", "-c", "5", "-i", "0.05", "-W", "1", &t2.v4])?;
        ensure!(!ping.success(), "a packet passed by the host's policy: {}", ping.stdout);
        n1.sh(&format!("ip xfrm policy delete {policy}"))?.ok()?;
        eventually("the tunnel without the policy", Duration::from_secs(10), reached)?;
        all_answered(n1, Some("t1"), &format!("--to {}:9000 -n 50", t2.v4))?;

        // A removed endpoint stops answering, and can be added again.
        n2.netctl("endpoint rm t2")?.ok()?;
        eventually("t2 to be gone", Duration::from_secs(10), || {
            Ok(!n1.in_netns("t1", &["ping", "-c", "1", "-W", "1", &t2.v4])?.success())
        })?;
        n2.netctl("endpoint add t2 --netns /run/netns/t2 --network app")?.ok()?;
        Ok(())
    });
}

/// Loads and reloads foreign firewalls. Within a second or two, a task must reach the outside and a task on the other
/// node.
fn others(nodes: &[&Host; 2], to: &str) -> anyhow::Result<()> {
    let outside = format!("--to {OUTSIDE_V4}:8000 -n 3 --timeout-ms 200");
    for kind in [HostKind::Docker, HostKind::Firewalld, HostKind::Ufw] {
        for rules in [kind, HostKind::Plain] {
            nodes.iter().try_for_each(|node| node.load_rules(rules))?;
            let what = format!("tasks to be reached with rules of kind {rules:?}");
            let after = eventually(&what, Duration::from_secs(3), || {
                Ok(tally(nodes[0], Some("t1"), &outside)?.errors() == 0)
            })?;
            println!("--- {rules:?}: after {} ms", after.as_millis());
            fetch_whole(nodes[0], Some("t1"), to, 3_000_000).context(what)?;
            let problems = status(nodes[0])?.problems;
            ensure!(problems.is_empty(), "{rules:?}: {problems:?}");
        }
    }
    Ok(())
}

/// Uses `ip`, because /sys shows the namespace in which it was mounted.
fn mtu(host: &lab::Host) -> anyhow::Result<u32> {
    let out = host.sh("ip -n t1 -o link show eth0")?.ok()?.stdout;
    let mtu = out
        .split_whitespace()
        .skip_while(|w| *w != "mtu")
        .nth(1)
        .context("ip tells no MTU")?;
    Ok(mtu.parse()?)
}
