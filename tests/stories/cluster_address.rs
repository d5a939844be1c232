//! The cluster's floating addresses, in both families.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually, traffic::Tally};
use model::api::{AddressView, HopKind, NodeHealth};
use tests::{
    address_kept, all_answered, create_app_network, in_cluster, in_lab, known, list_nodes, managers, start_tally,
    status, trace_fails, trace_passes,
};

/// The succession of both begins at n1, among two nodes and among three.
pub(crate) const V4: &str = "198.18.0.84";
const V6: &str = "fd18::6";
pub(crate) const BOTH: [&str; 2] = ["198.18.0.84", "[fd18::6]"];
pub(crate) const SOON: Duration = Duration::from_secs(30);

/// The only task runs on n3, so that a death of n1 or n2 costs no backend.
pub(crate) fn prepare(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;
    let flags = "--network app --constraint node.hostname==n3 -p 80 -p 80/udp";
    n1.netctl(&format!("service create web {flags} -- {} serve --port 80", n1.tool()))?
        .ok()?;
    known(lab, "web", 1)?;
    for address in BOTH {
        n1.netctl(&format!("address add {address} --constraint node.hostname==n1"))?
            .ok()?;
        n1.netctl(&format!("address add {address}"))?.ok()?;
    }
    held_by(n1, lab.nodes())
}

pub(crate) fn addresses_on(host: &Host) -> Result<usize> {
    let all = host.sh("ip -o address show dev eth0")?.ok()?.stdout;
    Ok([V4, V6].iter().filter(|a| all.contains(&format!(" {a}/"))).count())
}

/// Waits until only `holder` among `nodes` has the addresses, and they all know that.
pub(crate) fn held_by<'a>(holder: &Host, nodes: impl IntoIterator<Item = &'a Host>) -> Result<()> {
    for node in nodes {
        eventually(&format!("{} to accept {}", node.name(), holder.name()), SOON, || {
            let views: Vec<AddressView> = node.netctl("address ls -o json")?.json()?;
            let holders = views.iter().filter_map(|view| view.holder.as_ref());
            ensure!(
                holders.filter(|h| h.hostname == holder.name()).count() == 2,
                "{views:?}"
            );
            Ok(addresses_on(node)? == if node.name() == holder.name() { 2 } else { 0 })
        })?;
    }
    Ok(())
}

pub(crate) fn lets_go(node: &Host) -> Result<()> {
    eventually(&format!("{} to let go", node.name()), SOON, || {
        Ok(addresses_on(node)? == 0)
    })
    .map(drop)
}

/// Sends datagrams to both addresses during `event`. Unlike connections, they hide no gap by retransmitting.
fn under_load(lab: &Lab, name: &str, event: impl FnOnce() -> Result<()>) -> Result<Vec<Tally>> {
    let client = lab.client()?;
    let mut loads = Vec::new();
    for (family, address) in BOTH.iter().enumerate() {
        let words = format!("--to {address}:80 --udp --rate 20 --duration 4 --until /run/{name}");
        loads.push(start_tally(client, &format!("{name}{family}"), &words)?);
    }
    event()?;
    for address in BOTH {
        address_kept(client, None, &format!("--to {address}:80 -n 5")).with_context(|| name.to_owned())?;
    }
    client.sh(&format!("touch /run/{name}"))?.ok()?;
    loads.iter_mut().map(|load| load.report(SOON)).collect()
}

fn loses_nothing(lab: &Lab, name: &str, event: impl FnOnce() -> Result<()>) -> Result<()> {
    for seen in under_load(lab, name, event)? {
        ensure!(seen.errors() == 0, "{name}: {seen}");
    }
    Ok(())
}

fn fails_over(lab: &Lab, name: &str, event: impl FnOnce() -> Result<()>) -> Result<()> {
    for seen in under_load(lab, name, event)? {
        let (first, last) = seen
            .first_failure_at
            .zip(seen.last_failure_at)
            .context("no datagram met the fault")?;
        println!("{name}: {} ms without an answer", last - first);
        ensure!(last - first <= 5000, "{name}: {seen}");
    }
    Ok(())
}

fn refused(host: &Host, line: &str, words: &str) -> Result<()> {
    let output = host.netctl(line)?;
    ensure!(
        !output.success() && output.all().contains(words),
        "{line}: {}",
        output.all()
    );
    Ok(())
}

fn shows(host: &Host, line: &str, words: &str) -> Result<()> {
    let text = host.sh(line)?.all();
    ensure!(text.contains(words), "{line} lacks {words:?}: {text}");
    Ok(())
}

#[test]
fn an_address_outlives_its_netd_and_its_node() {
    in_cluster("floating", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        prepare(lab)?;
        bad_input_is_refused(lab)?;
        ports_on_the_address_only(lab)?;
        shows(n2, "netctl status", &format!("{V4}  n1"))?;
        let metrics = managers::fresh(n1, "/v1/metrics")?;
        ensure!(
            metrics.contains(&format!("netd_address_held{{address=\"{V4}\"}} 1")),
            "{metrics}"
        );
        n2.ask_for_operate()?;
        let trace = trace_passes(n2, &format!("outside {V4}:80"))?;
        ensure!(trace.hops[0].detail.contains("held by n1"), "{trace:?}");
        shows(n1, "ip route get fd18::7", &format!("src {} ", n1.v6()))?;
        refused(n1, &format!("cluster advertise {V4}"), "moves between nodes")?;

        loses_nothing(lab, "restart", || {
            n1.kill_netd()?;
            eventually("n2 to miss the daemon", SOON, || {
                let view: AddressView = n2.netctl(&format!("address inspect {V4}"))?.json()?;
                Ok(view.holder.is_some_and(|holder| holder.why.is_some()))
            })?;
            held_by(n1, [n2, n3])?;
            n1.start_netd()?;
            n1.sees_ready(3, SOON).map(drop)
        })?;
        ensure!(
            !n1.netd_log()?.contains("the cluster's address"),
            "the restart moved an address"
        );
        ensure!(status(n1)?.writes.total == 0, "the restart wrote to the kernel");

        loses_nothing(lab, "drain", || {
            n1.netctl("node drain n1")?.ok()?;
            ensure!(addresses_on(n2)? == 2, "the drain did not wait");
            held_by(n2, lab.nodes())
        })?;
        n1.netctl("node activate n1")?.ok()?;
        loses_nothing(lab, "shutdown", || {
            n2.sh("netd-run stop-tasks")?.ok()?;
            ensure!(addresses_on(n1)? == 2, "the shutdown did not wait");
            held_by(n1, lab.nodes())
        })?;

        // n1 is the only manager.
        fails_over(lab, "death", || {
            n1.power_cut()?;
            held_by(n2, [n2, n3])
        })?;
        for address in BOTH {
            address_kept(lab.client()?, None, &format!("--to {address}:81 -n 5"))?;
        }
        Ok(())
    });
}

fn bad_input_is_refused(lab: &Lab) -> Result<()> {
    let n2 = lab.host("n2")?;
    let client = lab.client()?;
    for (address, words) in [
        (n2.v4().to_string().as_str(), "node n2"),
        (&n2.v6().to_string(), "an address of eth0 on node n2"),
        (&client.v4().to_string(), "the machine with the MAC"),
        (&client.v6().to_string(), "the machine with the MAC"),
        ("10.77.0.9", "overlay network app"),
        ("198.19.7.7", "on no node's link"),
        ("198.18.0.255", "broadcast"),
        ("198.18.0.85 --constraint node.hostname==n9", "does not meet"),
        ("198.18.0.85 --constraint zone", "neither"),
    ] {
        refused(lab.host("n1")?, &format!("address add {address}"), words)?;
    }
    refused(n2, "address rm 198.18.0.85", "has no address")
}

fn ports_on_the_address_only(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let client = lab.client()?;
    n1.netctl("service publish web eth0:82:80")?.ok()?;
    for address in BOTH {
        n1.netctl(&format!("service publish web {address}:81:80"))?.ok()?;
        address_kept(client, None, &format!("--to {address}:82 -n 5"))?;
        let words = format!("--to {address}:81 -n 5");
        address_kept(client, None, &words)?;
        all_answered(n1, None, &words)?;
        all_answered(lab.host("n3")?, None, &words)?;
    }
    ensure!(tests::tally(client, None, &format!("--to {} -n 1", n1.at(81)))?.ok() == 0);
    refused(n1, &format!("address rm {V4}"), "service web")
}

#[test]
#[ignore = "lane packets"]
fn a_node_that_is_cut_off_lets_go_and_a_survivor_does_not() {
    in_lab("floatcut", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        managers::form(lab, 3)?;
        prepare(lab)?;
        let healed = |holder| {
            for node in lab.nodes() {
                node.sees_ready(3, SOON)?;
            }
            held_by(holder, lab.nodes())
        };

        fails_over(lab, "cable", || {
            n1.cut()?;
            lets_go(n1)?;
            held_by(n2, [n2, n3])
        })?;
        n1.heal()?;
        healed(n2)?;

        // The carrier stays. The switch is the router too, and must not answer on a port outside its bridge.
        lab.switch().sh("sysctl net.ipv4.conf.n2.arp_ignore=1")?.ok()?;
        fails_over(lab, "switch", || {
            lab.switch().sh("ip link set n2 nomaster")?.ok()?;
            lets_go(n2)?;
            held_by(n1, [n1, n3])
        })?;
        lab.switch().sh("ip link set n2 master br0")?.ok()?;
        healed(n1)?;

        // ARP still passes.
        let firewall = |verb: &str| {
            for chain in ["INPUT", "OUTPUT"] {
                n1.sh(&format!("iptables-legacy {verb} {chain} -j DROP"))?.ok()?;
            }
            anyhow::Ok(())
        };
        firewall("-I")?;
        lets_go(n1)?;
        held_by(n2, [n2, n3])?;
        firewall("-D")?;
        healed(n2)?;

        fails_over(lab, "majority", || {
            n1.power_cut()?;
            n2.power_cut()?;
            held_by(n3, [n3])
        })?;
        loses_nothing(lab, "alone", || {
            let dead = || Ok(list_nodes(n3)?.iter().filter(|n| n.health == NodeHealth::Down).count() == 2);
            eventually("n3 to give up on the others", SOON, dead).map(drop)
        })
    });
}

#[test]
#[ignore = "lane packets"]
fn a_vacancy_is_reported_and_nothing_is_left_behind() {
    in_cluster("floatend", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        prepare(lab)?;
        lab.switch().sh(&format!("ip address add {V4}/32 dev br0"))?.ok()?;
        eventually("status to name the other machine", SOON, || {
            shows(n1, "netctl status", "the machine with the MAC").map(|()| true)
        })?;
        shows(n1, "netctl doctor", &format!("no node holds the address {V4}"))?;
        trace_fails(
            n1,
            &format!("outside {V4}:80"),
            (HopKind::Name, "n1", "no_holder"),
            "MAC",
        )?;
        lab.switch().sh(&format!("ip address del {V4}/32 dev br0"))?.ok()?;

        for constraint in ["node.hostname==n2", "node.role==worker"] {
            for address in BOTH {
                n1.netctl(&format!("address add {address} --constraint {constraint}"))?
                    .ok()?;
            }
            ensure!(addresses_on(n2)? == 2, "add did not wait");
        }
        loses_nothing(lab, "leave", || n2.netctl("cluster leave")?.ok().map(drop))?;
        ensure!(addresses_on(n2)? == 0);
        held_by(n3, [n1, n3])?;
        refused(n3, "address handover", "no other node took it")?;
        shows(n1, "netctl doctor", "no other node could take over")?;
        n3.sh("netd-run stop-tasks")?.ok()?;
        eventually("the task's end to name the address", SOON, || {
            shows(n1, "netctl service ps web -o json", &format!("no other node took {V4}")).map(|()| true)
        })?;

        n3.kill_netd()?;
        n1.netctl(&format!("address rm -d {V4}"))?.ok()?;
        n3.start_netd()?;
        eventually("the removed address to go", SOON, || Ok(addresses_on(n3)? == 1))?;
        n3.netctl("cluster leave --force")?.ok()?;
        ensure!(addresses_on(n3)? == 0);
        Ok(())
    });
}

#[test]
fn sixteen_idle_addresses_cost_a_few_packets_a_second() {
    const SECONDS: usize = 10;
    in_cluster("sixteen", 2, |lab| {
        let n1 = lab.host("n1")?;
        n1.netctl("node update n2 --availability pause")?.ok()?;
        std::thread::scope(|scope| {
            let adds = Vec::from_iter(
                (64..80).map(|last| scope.spawn(move || n1.netctl(&format!("address add 198.18.0.{last}"))?.ok())),
            );
            adds.into_iter().try_for_each(|add| add.join().unwrap().map(drop))
        })?;
        let record = format!("timeout {SECONDS} tcpdump -i eth0 -Z root -Q out -n -l -tt arp");
        // The first recording may still have announcements of the takeovers.
        eventually("n1 to send little ARP", SOON, || {
            let packets = n1.sh(&record)?.stdout;
            let seconds = Vec::from_iter(packets.lines().filter_map(|line| Some(line.split_once('.')?.0)));
            let peak = seconds.chunk_by(|a, b| a == b).map(<[_]>::len).max().unwrap_or(0);
            println!("{} packets in {SECONDS} s, at most {peak} in one", seconds.len());
            ensure!(
                (SECONDS..=5 * SECONDS).contains(&seconds.len()) && peak <= 10,
                "{packets}"
            );
            Ok(true)
        })
        .map(drop)
    });
}
