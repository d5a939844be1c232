//! Measures the cost of one more service among 100 and among 4,000. Reports the time until every node has it, and CPU
//! time on the leader, a follower and a worker.
//!
//! It adds 200 published services at each size, one after the other. Waiting times are medians, and CPU times means.
//! The cost grows because each node merges the claimed addresses anew, and searches for rare kinds of services. A node
//! with IPVS also compares its packet rules in memory, which this benchmark does not measure.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hyper::Method;
use lab::{Host, Lab, Options, eventually};
use model::api::{ChangeAnswer, Convergence, MemberView, Vote};
use model::{PortSpec, ServiceSpec};

use super::Effort;
use super::figure::Figure;
use super::process::cpu_seconds;
use super::socket::Socket;
use xtask::ui;

/// Service counts and their labels.
const AT: [(u32, &str); 2] = [(100, "100"), (4000, "4k")];
/// All services share one network; a sixteenth of its addresses are VIPs.
const SUBNET: &str = "10.192.0.0/14";
/// The first published port. Each service has one.
const PORT: u32 = 10_000;
/// Concurrent requests while creating the unmeasured services.
const WRITERS: u32 = 16;
/// Longest wait until every node has one more.
const LIMIT: Duration = Duration::from_secs(20);
/// Poll interval.
const PAUSE: Duration = Duration::from_millis(2);

/// Measures on four nodes, three of them managers.
pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let lab = ui::during("three managers and a worker", || cluster(programs))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let samples = if effort.quick { 50 } else { 200 };
    let (mut made, mut figures) = (0, Vec::new());
    for (there, row) in AT {
        ui::during(&format!("{there} services"), || {
            runtime.block_on(fill(lab.host("n1")?, made..there))
        })?;
        let cost = ui::during(&format!("{samples} more"), || {
            runtime.block_on(one_by_one(&lab, there..there + samples))
        })?;
        made = there + samples;
        let per = |s: f64| s * 1000.0 / f64::from(samples);
        let cpu: Vec<f64> = cost.cpu.iter().copied().map(per).collect();
        eprintln!("    CPU of leader, managers and worker, ms each: {cpu:.2?}");
        figures.push(Figure::own("services", format!("create_at_{row}_ms"), "ms", &cost.ms));
        let mib = lab::resident(lab.host("n1")?.netd_pid()?)? as f64 / f64::from(1 << 20);
        figures.push(Figure::own("services", format!("leader_rss_at_{row}"), "MiB", &[mib]));
        for (role, ms) in ["leader", "manager", "worker"].into_iter().zip([0, 1, 3]) {
            let metric = format!("create_at_{row}_cpu_{role}_ms");
            figures.push(Figure::own(
                "services",
                metric,
                "ms",
                cpu.get(ms..=ms).unwrap_or_default(),
            ));
        }
    }
    Ok(figures)
}

fn cluster(programs: &Path) -> anyhow::Result<Lab> {
    let lab = Lab::new("bench-growth", Options::new(4, 1, programs))?;
    lab.form_cluster()?;
    let n1 = lab.host("n1")?;
    n1.netctl("node promote n2 n3")?.ok()?;
    eventually("three voters", LIMIT, || {
        let members: Vec<MemberView> = n1.netctl("cluster members -o json")?.json()?;
        let votes = members.iter().filter(|m| m.vote == Some(Vote::Voter));
        Ok(votes.count() == 3)
    })?;
    n1.netctl(&format!("network create wide --subnet {SUBNET}"))?.ok()?;
    Ok(lab)
}

async fn create(socket: &mut Socket, n: u32) -> anyhow::Result<u64> {
    let port: PortSpec = format!("{}:80", PORT + n).parse()?;
    let spec = ServiceSpec {
        networks: vec!["wide".parse()?],
        publish: vec![port],
        ..ServiceSpec::default()
    };
    let body = serde_json::to_string(&spec)?;
    let answer = socket.ask(Method::PUT, &format!("/v1/services/s{n}"), body).await?;
    Ok(serde_json::from_slice::<ChangeAnswer>(&answer)?.revision)
}

async fn everywhere(socket: &mut Socket, revision: u64) -> anyhow::Result<()> {
    let since = Instant::now();
    loop {
        let path = format!("/v1/convergence?revision={revision}");
        let answer = socket.ask(Method::GET, &path, String::new()).await?;
        if serde_json::from_slice::<Convergence>(&answer)?.converged {
            return Ok(());
        }
        ensure!(since.elapsed() < LIMIT, "not every node has revision {revision}");
        tokio::time::sleep(PAUSE).await;
    }
}

/// Makes services as fast as they are taken.
async fn fill(host: &Host, which: std::ops::Range<u32>) -> anyhow::Result<()> {
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let mut socket = Socket::connect(host).await?;
        let own: Vec<u32> = which.clone().filter(|n| n % WRITERS == writer).collect();
        writers.spawn(async move {
            let mut last = 0;
            for n in own {
                last = create(&mut socket, n).await?;
            }
            anyhow::Ok(last)
        });
    }
    let last: Vec<u64> = writers.join_all().await.into_iter().collect::<anyhow::Result<_>>()?;
    let mut socket = Socket::connect(host).await?;
    everywhere(&mut socket, last.into_iter().max().context("no writer")?).await?;
    // Let deferred work finish before measuring.
    tokio::time::sleep(Duration::from_secs(6)).await;
    Ok(())
}

struct Cost {
    /// For each service, the time until every node has it.
    ms: Vec<f64>,
    /// Total CPU seconds of each daemon.
    cpu: Vec<f64>,
}

/// Makes services one after the other: each is everywhere before the next one is asked for.
async fn one_by_one(lab: &Lab, which: std::ops::Range<u32>) -> anyhow::Result<Cost> {
    let pids: Vec<u32> = lab.nodes().iter().map(Host::netd_pid).collect::<anyhow::Result<_>>()?;
    let cpu = || -> anyhow::Result<Vec<f64>> { pids.iter().map(|pid| cpu_seconds(*pid)).collect() };
    let mut socket = Socket::connect(lab.host("n1")?).await?;
    let (before, mut ms) = (cpu()?, Vec::new());
    for n in which {
        let start = Instant::now();
        let revision = create(&mut socket, n).await?;
        everywhere(&mut socket, revision).await?;
        ms.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    let cpu = cpu()?.iter().zip(before).map(|(now, before)| now - before).collect();
    Ok(Cost { ms, cpu })
}
