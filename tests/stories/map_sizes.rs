//! The eBPF maps grow with traffic and services and follow the settings, and no client notices.

use std::time::Duration;

use anyhow::ensure;
use lab::{Lab, eventually};
use tests::load::{Datagrams, Load};
use tests::{all_answered, create_app_network, create_web, in_lab, map_size, restart_with_data_path_settings};

const LIMIT: Duration = Duration::from_secs(120);

fn form_ebpf_cluster(lab: &Lab) -> anyhow::Result<()> {
    lab.nodes().iter().try_for_each(|node| node.use_data_path("ebpf"))?;
    lab.form_cluster()?;
    create_app_network(lab.host("n1")?).map(drop)
}

#[test]
fn flows_outlast_every_change_of_size() {
    in_lab("map-sizes", 2, |lab| {
        form_ebpf_cluster(lab)?;
        let (n1, client) = (lab.host("n1")?, lab.client()?);
        create_web(lab, "app", 2)?;
        // With `rr`, a connection that loses its entry may reach the other task.
        n1.netctl("service update web --lb rr --publish-add 80 --publish-add 80/udp")?
            .ok()?;
        let idle = map_size(n1, "affinity")?;
        let load = Load::start(client, "sizes", &n1.at(80), 12)?;
        let datagrams = Datagrams::start(client, "datagrams", &n1.at_v6(80), 500, 12)?;
        for node in lab.nodes() {
            eventually("the maps of flows to grow", LIMIT, || {
                Ok(map_size(node, "reverse")? > idle)
            })?;
        }
        for node in lab.nodes() {
            restart_with_data_path_settings(node, "flows = 50000\nlookup_cells = 500000")?;
            let sizes = [map_size(node, "affinity")?, map_size(node, "lut")?];
            ensure!(sizes == [65_536, 500_000], "{sizes:?}");
        }
        datagrams.unharmed("changes of size")?;
        load.unharmed("changes of size")
    });
}

#[test]
fn a_removed_service_leaves_no_clients_or_turns() {
    in_lab("leftovers", 1, |lab| {
        form_ebpf_cluster(lab)?;
        let n1 = lab.host("n1")?;
        let count_entries = |map: &str| -> anyhow::Result<usize> {
            let dump = n1.sh(&format!("bpftool -j map dump pinned /sys/fs/bpf/netd/map_{map}"))?;
            Ok(dump.json::<Vec<serde_json::Value>>()?.len())
        };

        for (name, port) in [("kept", 80), ("removed", 81)] {
            let flags = format!("--network app --lb rr --sticky source-ip -p {port}:80");
            n1.netctl(&format!("service create {name} {flags} -- {} serve", n1.tool()))?
                .ok()?;
            all_answered(lab.client()?, None, &format!("--to {} -n 2", n1.at(port)))?;
        }
        ensure!([count_entries("sticky")?, count_entries("turns")?] == [2, 2]);

        n1.netctl("service rm removed")?.ok()?;
        eventually(
            "only the other service's entries to stay",
            Duration::from_secs(30),
            || Ok([count_entries("sticky")?, count_entries("turns")?] == [1, 1]),
        )
        .map(drop)
    });
}

#[test]
#[ignore = "lane packets"]
fn the_lookup_table_grows_with_the_services() {
    in_lab("many-rows", 1, |lab| {
        form_ebpf_cluster(lab)?;
        let n1 = lab.host("n1")?;
        let idle = map_size(n1, "lut")?;
        // A row has 1,021 cells.
        let last = idle / 1021;
        for n in 0..=last {
            n1.netctl(&format!("service create s{n} --network app --replicas 0"))?
                .ok()?;
            n1.attach(&format!("t{n}"), "app", Some(&format!("s{n}")))?;
        }
        for n in [0, last] {
            n1.serve_in_netns(&format!("t{n}"), &format!("server{n}"), &["lab-tool", "serve"])?;
            eventually("its service to answer", LIMIT, || {
                let to = tests::vip_of(n1, &format!("s{n}"))?.v4;
                all_answered(n1, Some("t1"), &format!("--to {to}:80 -n 5")).map(|_| true)
            })?;
        }
        ensure!(map_size(n1, "lut")? > idle, "all rows fit into {idle} cells");
        tests::no_problems(n1, LIMIT)
    });
}
