//! Forms the large cluster, and measures its leader meanwhile.

use std::thread::sleep;
use std::time::{Duration, Instant};

use hyper::Method;
use lab::{Host, Lab};
use model::ServiceSpec;
use tests::managers::quorum;
use tokio::task::JoinSet;
use xtask::bench::Scale;
use xtask::ui;

use super::crowd::{self, Crowd, PATIENCE, VNI};
use crate::figure::Figure;
use crate::mib;
use crate::process::cpu_seconds;
use crate::socket::Socket;

/// Every nth service publishes a port.
const PUBLISHED_EACH: u32 = 20;
const WRITERS: u32 = 32;

pub(super) fn form(lab: &Lab, managers: &[Host], size: &Scale) -> anyhow::Result<Vec<Figure>> {
    let leader = lab.host("n1")?;
    ui::during(&format!("{} managers", managers.len()), || {
        start_managers(lab, leader, managers)
    })?;
    let first_term = quorum(leader)?.term;
    let (pid, mut figures) = (leader.netd_pid()?, Vec::new());
    let mut step = |metric: &str, what: &str, work: &dyn Fn() -> anyhow::Result<()>| {
        let (began, before) = (Instant::now(), cpu_seconds(pid)?);
        ui::during(what, work)?;
        let cpu = cpu_seconds(pid)? - before;
        eprintln!("    leader: {cpu:.1} CPU s, {:.0} MiB", mib(lab::resident(pid)?));
        figures.push(Figure::own(
            "scale",
            format!("{metric}_s"),
            "s",
            &[began.elapsed().as_secs_f64()],
        ));
        figures.push(Figure::own("scale", format!("{metric}_leader_cpu_s"), "CPU s", &[cpu]));
        anyhow::Ok(())
    };
    step("joins", &format!("{} nodes join", size.simulated), &|| {
        crowd::join(lab, leader, size)
    })?;
    step("services", &format!("{} services are created", size.services), &|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(create_services(leader, size))
    })?;
    step(
        "rows",
        &format!("the managers learn of {} endpoints", size.endpoints),
        &|| {
            let mut crowd = Crowd::connect(lab, leader)?;
            managers
                .iter()
                .try_for_each(|manager| crowd.wait_for_all_rows(manager))?;
            // The first ends when the managers' kernels have caught up.
            lab::eventually("a port to be published", PATIENCE, || {
                publish(leader, 8080).map(|()| true)
            })
            .map(drop)
        },
    )?;
    step("publish", "a port is published on all nodes", &|| publish(leader, 8081))?;
    step("rest", "nothing changes", &|| {
        sleep(Duration::from_secs(10));
        Ok(())
    })?;
    figures.push(Figure::own(
        "scale",
        "leader_rss_mib",
        "MiB",
        &[mib(lab::resident(pid)?)],
    ));
    // After an election, the figures above are those of a follower.
    let elections = quorum(leader)?.term - first_term;
    eprintln!("    {elections} elections");
    figures.push(Figure::own("scale", "elections", "terms", &[elections as f64]));
    Ok(figures)
}

fn start_managers(lab: &Lab, leader: &Host, managers: &[Host]) -> anyhow::Result<()> {
    for (position, manager) in managers.iter().enumerate() {
        crowd::add_route(lab, manager)?;
        manager.start_netd()?;
        if position == 0 {
            // Simulated nodes begin to gossip only when all have joined and the services exist.
            leader.init_cluster_with("--set node-grace=1h --set daemon-grace=1h")?;
        } else {
            let token = leader.netctl("cluster token manager -q")?.ok()?.stdout;
            manager.join(leader, token.trim())?.ok()?;
        }
        leader
            .netctl(&format!("node update {} --availability drain", manager.name()))?
            .ok()?;
    }
    tests::managers::all_reached(leader, managers.len())?;
    leader
        .netctl(&format!("network create wide --subnet 10.192.0.0/10 --vni {VNI}"))?
        .ok()
        .map(drop)
}

/// netctl returns when every living node has reported the port.
fn publish(leader: &Host, port: u16) -> anyhow::Result<()> {
    leader.netctl(&format!("service publish s0 {port}:80"))?.ok().map(drop)
}

async fn create_services(leader: &Host, size: &Scale) -> anyhow::Result<()> {
    let (services, endpoints) = (size.services, size.endpoints);
    let mut writers = JoinSet::new();
    for first in 0..WRITERS {
        let mut socket = Socket::connect(leader).await?;
        writers.spawn(async move {
            for n in (first..services).step_by(WRITERS as usize) {
                socket
                    .ask(
                        Method::PUT,
                        &format!("/v1/services/s{n}"),
                        spec(n, (endpoints + n) / services)?,
                    )
                    .await?;
            }
            anyhow::Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

fn spec(n: u32, replicas: u32) -> anyhow::Result<String> {
    let mut spec = serde_json::to_value(ServiceSpec {
        networks: vec!["wide".parse()?],
        command: vec!["/usr/bin/app".to_owned()],
        replicas,
        ..ServiceSpec::default()
    })?;

    if n.is_multiple_of(PUBLISHED_EACH) {
        spec["publish"] = serde_json::json!([{"published": 10_000 + n, "target": 80, "proto": "tcp"}]);
    }
    Ok(spec.to_string())
}
