//! While netd is down, netd-run resolves tasks' outside names, within each task's limits.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually};
use tests::containers::{container_ids, form_docker_cluster};
use tests::{create_app_network, in_cluster, in_lab, rcode_in, start_resolver};

const LIMIT: Duration = Duration::from_secs(30);
const TRANSPORTS: [&str; 2] = ["+notcp", "+tcp"];
/// The answers of the host's resolver, and of the one that `--dns` names.
const FROM_HOSTS_SERVER: &str = "192.0.2.53";
const FROM_OWN_SERVER: &str = "192.0.2.99";

#[test]
fn outside_names_resolve_within_their_limits() {
    in_cluster("stand-in", 1, |lab| {
        let n1 = lab.host("n1")?;
        start_resolver(lab)?;
        let listen = lab.switch().at_v6(53);
        lab.switch().serve(
            "own-names",
            &["lab-tool", "names", "--listen", &listen, "--v4", FROM_OWN_SERVER],
        )?;

        create_app_network(n1)?;
        n1.netctl("network create closed --internal")?.ok()?;
        for words in [
            "open --network app",
            "shut --network closed",
            &format!("own --network app --policy-out audit --dns {}", lab.switch().v6()),
            "vpn --network app --gateway --replicas 0",
            "routed --network app",
        ] {
            n1.netctl(&format!("service create {words} -- sleep 1000"))?.ok()?;
        }

        a_clean_stop_leaves_no_gap(n1).context("SIGTERM")?;
        a_frozen_netd_is_covered(n1).context("SIGSTOP")?;
        a_kill_keeps_the_newest_limits(n1).context("SIGKILL")
    });
}

fn a_clean_stop_leaves_no_gap(n1: &Host) -> Result<()> {
    ensure!(stand_ins(n1)?.is_empty(), "a stand-in runs beside netd");
    n1.stop_netd()?;
    expect_answer(n1, "open", FROM_HOSTS_SERVER)?;
    expect_answer(n1, "own", FROM_OWN_SERVER)?;
    expect_answer(n1, "shut", "NXDOMAIN")?;

    for name in ["cash.app", "tasks.io"] {
        let seen = ask(n1, "open", name)?;
        ensure!(seen.contains(FROM_HOSTS_SERVER), "{seen}");
    }

    // A known or a new service could have these names. The resolver would answer or deny each of them.
    for name in ["new", "own.app", "tasks.shop_new", "-x 10.77.0.99"] {
        let seen = ask(n1, "open", &format!("+tcp {name}"))?;
        ensure!(matches!(rcode_in(&seen), "no answer" | "SERVFAIL"), "{seen}");
    }

    n1.kill_runner()?;
    expect_answer(n1, "open", FROM_HOSTS_SERVER).context("without netd-run")?;
    n1.start_runner()?;
    n1.start_netd()?;
    expect_answer(n1, "open", FROM_HOSTS_SERVER).context("while netd starts")?;
    wait_for_netd_alone(n1)
}

fn a_frozen_netd_is_covered(n1: &Host) -> Result<()> {
    n1.pause_netd()?;
    wait_for_answer(n1, "open", FROM_HOSTS_SERVER)?;
    n1.resume_netd()?;
    wait_for_netd_alone(n1)
}

fn a_kill_keeps_the_newest_limits(n1: &Host) -> Result<()> {
    n1.netctl("service update own --policy-out enforce")?.ok()?;
    n1.netctl("service update routed --egress vpn")?.ok()?;
    n1.kill_netd()?;

    wait_for_answer(n1, "open", FROM_HOSTS_SERVER)?;
    wait_for_answer(n1, "own", "NXDOMAIN")?;
    // The gateway has no task, and the host must not ask instead.
    wait_for_answer(n1, "routed", "SERVFAIL")?;

    // Not even a frozen stand-in keeps netd from its sockets.
    let stand_in = n1.run(&["pgrep", "-xf", "netd-run .* forward-names"])?.ok()?.stdout;
    n1.script("kill -STOP $1", &[stand_in.trim()])?;
    n1.start_netd()?;
    wait_for_answer(n1, "open", FROM_HOSTS_SERVER)?;
    n1.script("kill -CONT $1", &[stand_in.trim()])?;
    wait_for_netd_alone(n1)
}

#[test]
fn five_minutes_lose_no_name() {
    in_lab("stand-in-long", 1, |lab| {
        let n1 = lab.host("n1")?;
        start_resolver(lab)?;
        form_docker_cluster(lab, false)?;
        n1.netctl("service create open --network app -- sleep 1000")?.ok()?;
        n1.netctl("service create box --network app --image lab:1 -- lab-tool serve")?
            .ok()?;
        ensure!(container_ids(lab.nodes())?.len() == 1);

        n1.stop_netd()?;
        let end = Instant::now() + Duration::from_secs(300);
        for round in (0..).take_while(|_| Instant::now() < end) {
            for service in ["open", "box"] {
                for (index, transport) in TRANSPORTS.iter().enumerate() {
                    // Each name is new, so that no cache has it.
                    let seen = ask(
                        n1,
                        service,
                        &format!("{transport} {service}-{round}-{index}.example.org"),
                    )?;
                    ensure!(seen.contains(FROM_HOSTS_SERVER), "{seen}");
                }
            }
            if round == 20 {
                n1.stop_runner()?;
                n1.start_runner()?;
            }
            std::thread::sleep(Duration::from_secs(1));
        }

        n1.start_netd()?;
        wait_for_netd_alone(n1)
    });
}

/// Sends a query from the service's task, without a second try. Returns the output of dig.
fn ask(host: &Host, service: &str, words: &str) -> Result<String> {
    let line = format!("nsenter --net=/run/netd/netns/{service}.1 dig @127.0.0.11 +time=5 +tries=1 {words}");
    Ok(host.sh(&line)?.stdout)
}

fn expect_answer(host: &Host, service: &str, expected: &str) -> Result<()> {
    for transport in TRANSPORTS {
        let seen = ask(host, service, &format!("{transport} www.example.org"))?;
        ensure!(seen.contains(expected), "{service} does not get {expected}: {seen}");
    }
    Ok(())
}

fn wait_for_answer(host: &Host, service: &str, expected: &str) -> Result<()> {
    eventually("the answer", LIMIT, || {
        expect_answer(host, service, expected).map(|()| true)
    })
    .map(drop)
}

fn stand_ins(host: &Host) -> Result<Vec<u32>> {
    host.processes("forward-names")
}

fn wait_for_netd_alone(host: &Host) -> Result<()> {
    eventually("the stand-in to end", LIMIT, || Ok(stand_ins(host)?.is_empty()))?;
    let seen = ask(host, "open", "+tcp open")?;
    ensure!(rcode_in(&seen) == "NOERROR", "{seen}");
    Ok(())
}
