//! The packaged programs on arm64 with pages of 16 KiB, in one cluster with a node of this machine.
//!
//! The guest is an emulated Cortex-A76 with 1 GB, busybox and Debian 13's kernel. It has no systemd and no Docker, so
//! its tasks are processes. It founds a cluster once on each data path. The lane builds the packages, unless
//! `NETD_PACKAGE_DIR` names a directory that has them.

mod guest;

use anyhow::{Result, ensure};
use lab::{Lab, eventually, traffic::Tally};
use tests::encryption::{provide_wireguard, set_encryption};
use tests::{create_app_network, in_lab, vip_of};

use crate::default_datapath::scene::both_tasks_answer;
use guest::{ADDRESSES, Guest, LIMIT};

const DAEMONS: [&str; 4] = ["netd", "netd-run", "netd-docker-driver", "netd-docker-api"];

#[test]
#[ignore = "lane arm64"]
fn a_manager_on_ipvs_serves_beside_this_machine() {
    in_lab("arm-ipvs", 1, |lab| serves(lab, "auto", "IPVS"));
}

#[test]
#[ignore = "lane arm64"]
fn a_manager_on_ebpf_serves_beside_this_machine() {
    in_lab("arm-ebpf", 1, |lab| serves(lab, "ebpf", "eBPF"));
}

fn serves(lab: &Lab, mode: &str, datapath: &str) -> Result<()> {
    let (n1, arm) = (lab.host("n1")?, Guest::boot(lab)?);
    println!(
        "step: a cluster with {}",
        arm.run("uname -rm; grep -q 'KernelPageSize: *16 kB' /proc/self/smaps")?
    );
    tests::start_resolver(lab)?;
    let netd = format!("NETD_DATAPATH__MODE={mode} netd");
    arm.start(&netd)?;
    arm.wait_for("netctl status")?;
    let made = arm.run(&format!(
        "netctl cluster init --advertise-addr {} --no-encryption --set node-grace=10m --timeout 3m",
        ADDRESSES[0]
    ))?;
    ensure!(made.contains(&format!("the data path is {datapath}")), "{made}");
    DAEMONS[1..].iter().try_for_each(|daemon| arm.start(daemon))?;
    n1.start_netd()?;
    n1.start_runner()?;
    let token = arm.run("netctl cluster token manager -q")?;
    n1.netctl(&format!(
        "cluster join {token} {} --advertise-addr {}",
        ADDRESSES[0],
        n1.v4()
    ))?
    .ok()?;
    n1.sees_ready(2, LIMIT)?;

    println!("step: a published port, a name and a VIP");
    create_app_network(n1)?;
    arm.run(&format!(
        "mkdir -p $(dirname {0}); ln -s /usr/local/bin/lab-tool {0}",
        n1.tool()
    ))?;
    let flags = "--mode global --network app -p 80:8000 -p 80:8000/udp --timeout 3m";
    arm.run(&format!(
        "netctl service create web {flags} -- {} serve --port 8000",
        n1.tool()
    ))?;
    eventually("both tasks to answer", LIMIT, || the_port_answers(lab).map(|()| true))?;
    a_task_reaches_the_service(lab, &arm)?;

    println!("step: ten tasks");
    arm.run("netctl service create idle --network app --replicas 9 --constraint node.platform.arch==arm64 --timeout 3m -- sleep 9999")?;
    print_memory(&arm)?;

    println!("step: a kill of netd");
    arm.run("kill -9 $(pidof netd)")?;
    the_port_answers(lab)?;
    arm.start(&netd)?;
    arm.wait_for("netctl status")?;
    arm.wait_for("netctl doctor")?;

    println!("step: encryption");
    provide_wireguard(n1)?;
    set_encryption(n1, "on")?;
    the_port_answers(lab)
}

fn the_port_answers(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let mut ports = ADDRESSES
        .map(|address| format!("{address}:80"))
        .into_iter()
        .chain([n1.at(80), n1.at_v6(80)]);
    ports.try_for_each(|to| both_tasks_answer(lab.client()?, None, &to))
}

fn a_task_reaches_the_service(lab: &Lab, arm: &Guest<'_>) -> Result<()> {
    let vip = vip_of(lab.host("n1")?, "web")?.v4.to_string();
    let found = arm.run("netctl exec web.1 -- nslookup -type=a web.")?;
    ensure!(found.contains(&vip), "{found}");
    let seen: Tally = serde_json::from_str(&arm.run(&format!(
        "netctl exec web.1 -- lab-tool tally --to {vip}:8000 -n 32 --timeout-ms 5000"
    ))?)?;
    ensure!(seen.errors() == 0 && seen.answered.len() == 2, "{seen}");
    Ok(())
}

fn print_memory(arm: &Guest<'_>) -> Result<()> {
    let mut sum = 0;
    for daemon in DAEMONS {
        let script = format!(
            "for pid in $(pidof {daemon}); do cat /proc/$pid/smaps_rollup; done | awk '/^Pss:/ {{ sum += $2 }} END {{ print sum }}'"
        );
        let kib: u64 = arm.run(&script)?.parse()?;
        println!("{daemon}: {} MiB", kib >> 10);
        sum += kib;
    }
    println!("all daemons with ten tasks: {} MiB (PSS)", sum >> 10);
    Ok(())
}
