//! Encryption goes on and off under load, while each phase loses its leader.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually, until};
use model::{api::EncryptionProgress, encryption::EncryptionPhase};
use tests::{
    all_answered, by_ipvs, create_app_network,
    encryption::{SWITCHED, provide_wireguard, set_encryption},
    in_cluster, in_lab,
    load::{Datagrams, Load},
    managers::{all_reached, form, fresh, http_within, leader},
};

use super::scene::Scene;

/// A phase may end before its leader is killed. Another round then catches it.
const ROUNDS: usize = 8;
/// A guest runs all nodes and their WireGuard on one slow CPU, where an answer can wait for seconds.
/// The client keeps at most 2,000 tries open.
pub(super) const LOST_IN_GUEST: Duration = Duration::from_secs(9);

#[test]
#[ignore = "lane packets"]
fn no_request_is_lost_when_each_phase_loses_its_leader() {
    in_lab("switched", 3, |lab| {
        form(lab, 3)?;
        let to = serve(lab)?;
        let client = lab.client()?;
        let datagrams = if let Ok(lane) = std::env::var("NETD_LANE") {
            // The emulated lanes send a tenth of the given rate.
            let rate = if lane.starts_with("kernel") { 2000 } else { 200 };
            Datagrams::start_with_timeout(client, "datagrams", &to, rate, 60, LOST_IN_GUEST)?
        } else {
            Datagrams::start(client, "datagrams", &to, 200, 60)?
        };
        let connections = Load::start_long(client, "connections", &to, 60)?;
        let steps = |on| {
            EncryptionPhase::ALL
                .into_iter()
                .filter_map(move |phase| Some((on, phase.step(on)?)))
        };
        let mut left: BTreeSet<_> = steps(true).chain(steps(false)).collect();
        for _ in 0..ROUNDS {
            if !left.is_empty() {
                switch(lab, true, &mut left)?;
                switch(lab, false, &mut left)?;
            }
        }
        print_overflows(lab)?;
        datagrams.unharmed("the switches")?;
        connections.unharmed("the switches")?;
        ensure!(left.is_empty(), "no leader died in {left:?}");
        Ok(())
    });
}

/// Light enough for a slow guest.
#[test]
#[ignore = "lane packets"]
fn no_datagram_is_lost_between_two_nodes() {
    in_cluster("switched-pair", 2, |lab| {
        let to = serve(lab)?;
        let datagrams = Datagrams::start_with_timeout(lab.client()?, "datagrams", &to, 20, 30, LOST_IN_GUEST)?;
        for value in ["on", "off"] {
            set_encryption(lab.host("n1")?, value)?;
        }
        datagrams.unharmed("on and off")
    });
}

#[test]
#[ignore = "lane kernel61"]
fn an_encrypted_node_changes_between_both_data_paths() {
    in_cluster("changed-path", 2, |lab| {
        let scene = Scene::new(lab)?;
        set_encryption(scene.n1, "on")?;
        for node in lab.nodes() {
            scene.stays_secret(node.name(), || {
                node.stop_netd()?;
                node.use_data_path(if by_ipvs() { "ebpf" } else { "ipvs" })?;
                node.start_netd().map(drop)
            })?;
            ensure!(node.sh("ip link show nxe0")?.success() == by_ipvs());
            ensure!(scene.hand_made(scene.n1, None, &scene.n2.v4().to_string())? == 0);
        }
        Ok(())
    });
}

/// Starts a backend on n2, and returns its published port on n1.
pub(super) fn serve(lab: &Lab) -> Result<String> {
    lab.nodes().iter().try_for_each(provide_wireguard)?;
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    let client = lab.client()?;
    create_app_network(n1)?;
    n1.netctl("service create web --network app")?.ok()?;
    n2.attach("web", "app", Some("web"))?;
    n2.serve_in_netns("web", "serve", &["lab-tool", "serve"])?;
    for (protocol, flag) in [("tcp", ""), ("udp", "--udp")] {
        eventually("the port to answer", SWITCHED, || {
            n1.netctl(&format!("service publish web 80/{protocol}"))?;
            all_answered(client, None, &format!("--to {} -n 1 {flag}", n1.at(80))).map(|_| true)
        })?;
    }
    Ok(n1.at(80))
}

/// A starved wireguard-go or server loses packets in these queues, through no fault of the switch.
fn print_overflows(lab: &Lab) -> Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    for (host, netns) in [(n1, None), (n2, None), (n2, Some("web"))] {
        let counters = host.sh_in(netns, "grep -h -e Udp: -e nw0: /proc/net/snmp /proc/net/dev")?;
        println!("{} {}:\n{}", host.name(), netns.unwrap_or("host"), counters.stdout);
    }
    Ok(())
}

fn phase(host: &Host) -> Result<EncryptionPhase> {
    Ok(serde_json::from_str::<EncryptionProgress>(&fresh(host, "/v1/cluster/encryption")?)?.phase)
}

/// Kills the leader in the phases of `left`, and removes them there.
fn switch(lab: &Lab, on: bool, left: &mut BTreeSet<(bool, EncryptionPhase)>) -> Result<()> {
    let n1 = lab.host("n1")?;
    let value = if on { "on" } else { "off" };
    let mut leads = leader(lab, n1)?;
    // A phase may last some milliseconds: less than netctl takes to end, or the lab to find a process.
    let mut pid = leads.netd_pid()?;
    let update = serde_json::json!({"set": {"encryption": value}}).to_string();
    let answer = http_within(SWITCHED, &leads.socket(), "POST", "/v1/cluster/update", None, &update)?;
    ensure!(answer.0 == 200, "{answer:?}");
    let mut since = Instant::now();
    loop {
        match phase(leads) {
            Ok(seen) if left.contains(&(on, seen)) => {}
            Ok(seen) if seen.step(on).is_none() => break,
            other => {
                ensure!(since.elapsed() < SWITCHED, "the switch stays at {other:?}");
                std::thread::sleep(Duration::from_millis(5));
                continue;
            }
        }
        let dead = leads;
        dead.kill_process(pid)?;
        dead.kill_netd()?;
        let other = lab
            .nodes()
            .iter()
            .find(|node| node.name() != dead.name())
            .context("one node")?;
        // The switch waits for the dead node, so this is the phase in which it died.
        let (died_in, _) = until("a new leader", SWITCHED, || phase(other).map(Some))?;
        println!("switching {value}: {} died in the phase {died_in}", dead.name());
        left.remove(&(on, died_in));
        leads = leader(lab, other)?;
        pid = leads.netd_pid()?;
        dead.begin_netd()?;
        since = Instant::now();
    }
    all_reached(n1, 3)?;
    set_encryption(n1, value)
}
