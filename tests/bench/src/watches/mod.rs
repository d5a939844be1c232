//! Measures short requests under many watches, then restarts netd under both. Runs on a manager, then on a worker.

mod watcher;
mod writer;

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use hyper::Method;
use lab::{Host, Lab, Options};
use netd_client::Client;
use serde::de::IgnoredAny;
use tokio::{task::JoinSet, time::sleep};

use self::{watcher::Watchers, writer::Writer};
use super::{Effort, figure::Figure, mib, socket::Socket};
use xtask::ui;

/// Longest wait for any one step.
const LIMIT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy)]
struct Size {
    services: usize,
    watches: usize,
    /// Short requests at once.
    requests: usize,
    /// Of each of the two nodes.
    restarts: usize,
    measured: Duration,
}

const FULL: Size = Size {
    services: 5000,
    watches: 500,
    requests: 200,
    restarts: 10,
    measured: Duration::from_secs(5),
};
const QUICK: Size = Size {
    services: 300,
    watches: 20,
    requests: 10,
    restarts: 2,
    measured: Duration::from_secs(1),
};

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let size = if effort.quick { QUICK } else { FULL };
    let lab = Lab::new("bench-socket", Options::new(2, 1, programs))?;
    ui::during("a manager and a worker", || lab.form_cluster())?;
    lab.trust_workers()?;
    let manager = lab.host("n1")?;
    manager.netctl("network create wide --subnet 10.192.0.0/14")?.ok()?;
    // Steps of the lab block this thread, while the load runs on the runtime's own.
    let runtime = tokio::runtime::Runtime::new()?;
    let fill = Writer::fill(Client::new(manager.socket()), size.services);
    let mut writer = ui::during(&format!("{} services", size.services), || runtime.block_on(fill))?;
    let mut figures = Vec::new();
    for (role, host) in [("manager", manager), ("worker", lab.host("n2")?)] {
        let title = format!("{} watches and {} restarts on the {role}", size.watches, size.restarts);
        figures.extend(ui::during(&title, || {
            runtime.block_on(measure(role, host, &mut writer, size))
        })?);
    }
    Ok(figures)
}

async fn measure(role: &str, host: &Host, writer: &mut Writer, size: Size) -> anyhow::Result<Vec<Figure>> {
    let resident = || anyhow::Ok(mib(lab::resident(host.netd_pid()?)?));
    let (p99_alone, _) = writer.during(host, short_p99_ms(host, size)).await?;
    let (rss_alone, start) = (resident()?, Instant::now());
    let watchers = Watchers::start(&host.socket(), size.watches, writer.services());
    watchers.synced(1).await?;
    let snapshots_s = start.elapsed().as_secs_f64();
    let load = async {
        let measured = (short_p99_ms(host, size).await?, resident()?);
        restart(host, &watchers, size).await?;
        Ok(measured)
    };
    let ((p99, rss), changes) = writer.during(host, load).await?;
    let tally = watchers.compare(&changes).await?;
    ensure!(
        tally.missed + tally.doubled == 0,
        "of {} changes for each watcher: {tally:?}",
        changes.len()
    );
    let p99 = Figure::of_costs(
        "socket",
        format!("{role}_short_p99"),
        "no watches",
        "ms",
        &[(p99, p99_alone)],
    );
    let own = [
        ("short_p99_without_watches", "ms", p99_alone),
        ("rss", "MiB", rss),
        ("rss_without_watches", "MiB", rss_alone),
        ("all_snapshots", "s", snapshots_s),
        ("changes", "lines", changes.len() as f64),
        ("missed", "lines", tally.missed as f64),
        ("doubled", "lines", tally.doubled as f64),
        ("gone_410", "answers", tally.gone as f64),
    ];
    let own = own.map(|(metric, unit, value)| Figure::own("socket", format!("{role}_{metric}"), unit, &[value]));
    Ok(p99.into_iter().chain(own).collect())
}

/// Each client reads one service, again as soon as it has the answer.
async fn short_p99_ms(host: &Host, size: Size) -> anyhow::Result<f64> {
    let mut clients = JoinSet::new();
    for n in 0..size.requests {
        let mut socket = Socket::connect(host).await?;
        clients.spawn(async move {
            let (until, path, mut times) = (Instant::now() + size.measured, writer::untouched(n), Vec::new());
            while Instant::now() < until {
                let start = Instant::now();
                socket.ask(Method::GET, &path, String::new()).await?;
                times.push(start.elapsed());
            }
            anyhow::Ok(times)
        });
    }
    let mut times = clients
        .join_all()
        .await
        .into_iter()
        .collect::<anyhow::Result<Vec<_>>>()?
        .concat();
    times.sort_unstable();
    Ok(times.get(times.len() * 99 / 100).context("no answer")?.as_secs_f64() * 1000.0)
}

/// Alternates SIGKILL and SIGTERM. Every watcher is connected at each.
async fn restart(host: &Host, watchers: &Watchers, size: Size) -> anyhow::Result<()> {
    let _clients: JoinSet<()> = (0..size.requests).map(|n| keep_reading(host.socket(), n)).collect();
    for done in 0..size.restarts {
        match done % 2 {
            0 => host.kill_netd()?,
            _ => ensure!(host.stop_netd()? == 0, "netd failed at SIGTERM"),
        }
        host.start_netd()?;
        watchers.synced(done + 2).await?;
        sleep(Duration::from_millis(300)).await;
    }
    Ok(())
}

async fn keep_reading(socket: PathBuf, n: usize) {
    let client = Client::new(socket);
    loop {
        // It fails while netd is down.
        let _ = client.get::<IgnoredAny>(&writer::untouched(n)).await;
        sleep(Duration::from_millis(100)).await;
    }
}
