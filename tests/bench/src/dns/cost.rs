//! CPU time per query: the kernel's program, netd in user space, Knot and a bare echo, with the same names and client.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, ensure};
use hyper::Method;
use lab::{Host, eventually, traffic::Queries};
use serde_json::json;
use tests::{resolve, status};

use super::{CLIENT, knot};
use crate::{Effort, figure::Figure, process::cpu_seconds, socket::Socket};
use xtask::ui;

/// Queries in flight for a busy server.
const WINDOW: u32 = 32;
/// The namespace of the echo.
const ECHO: &str = "echo";

struct Side<'a> {
    host: &'a Host,
    netns: &'a str,
    server: u32,
}

/// Microseconds of CPU time per query.
#[derive(Clone, Copy, Default)]
struct Cost {
    server: f64,
    total: f64,
}

pub(super) fn run(kernel: &Host, user: &Host, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    ui::during("Knot", || knot::unpack(user))?;
    user.make_netns(ECHO)?;
    user.sh_in(Some(ECHO), "ip link set lo up")?.ok()?;
    let (mut names, mut figures) = (Vec::new(), Vec::new());
    // Services and the aliases of each. All count twice, with and without the network: 1,000 and 100,000 names.
    let steps = match effort.quick {
        true => [(0..50, 0), (50..56, 74)],
        false => [(0..500, 0), (500..1160, 74)],
    };
    for (services, aliases) in steps {
        names.extend(ui::during("services", || {
            create(user, services.clone(), aliases)?;
            create(kernel, services, aliases)
        })?);
        figures.extend(ui::during(&format!("{} names", names.len()), || {
            compare(kernel, user, &names, effort)
        })?);
    }
    Ok(figures)
}

/// Returns the new names, once they resolve.
fn create(host: &Host, services: Range<u32>, aliases: u32) -> anyhow::Result<Vec<String>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut socket = runtime.block_on(Socket::connect(host))?;
    let mut names = Vec::new();
    for n in services.clone() {
        let first = (n - services.start) * aliases;
        let aliases: Vec<String> = (first..first + aliases).map(|i| format!("a{i:04x}")).collect();
        let mut spec = json!({"networks": ["app"], "replicas": 0});
        if !aliases.is_empty() {
            spec["aliases"] = json!({"app": aliases});
        }
        runtime.block_on(socket.ask(Method::PUT, &format!("/v1/services/s{n}"), spec.to_string()))?;
        names.extend(
            aliases
                .into_iter()
                .chain([format!("s{n}")])
                .flat_map(|name| [format!("{name}.app"), name]),
        );
    }
    let last = names.last().context("no service")?;
    eventually("the last name", Duration::from_secs(30), || {
        Ok(resolve(host, CLIENT, last)?.len() == 1)
    })?;
    Ok(names)
}

fn compare(kernel: &Host, user: &Host, names: &[String], effort: Effort) -> anyhow::Result<Vec<Figure>> {
    // A prime step, so that no server finds the next name in the CPU's cache.
    let shuffled: Vec<&str> = (0..names.len()).map(|i| &*names[i * 7919 % names.len()]).collect();
    for host in [kernel, user] {
        std::fs::write(host.folder().join("names"), shuffled.join("\n"))?;
    }
    let knotd = knot::start(user, names)?;
    let line = format!("nsenter --net=/run/netns/{ECHO} lab-tool echo --listen 127.0.0.11:53");
    let mut echo = user.spawn(&format!("echo-{}", names.len()), &Vec::from_iter(line.split(' ')))?;
    echo.line("ready", Duration::from_secs(30))?;
    let side = |host, netns, server| Side { host, netns, server };
    let (in_kernel, in_netd) = (
        side(kernel, CLIENT, kernel.netd_pid()?),
        side(user, CLIENT, user.netd_pid()?),
    );
    let knot = side(user, knot::NETNS, knotd.pid()?);
    let bare = side(user, ECHO, echo.pid()?);
    let runs = [
        (&in_kernel, 1),
        (&knot, 1),
        (&in_netd, 1),
        (&bare, 1),
        (&knot, WINDOW),
        (&in_netd, WINDOW),
        (&bare, WINDOW),
    ];
    let mut rounds = Vec::new();
    for round in 0..effort.rounds {
        let mut costs = [Cost::default(); 7];
        for i in 0..runs.len() {
            // Alternate the order, so that drift favours no side.
            let i = if round % 2 == 0 { i } else { runs.len() - 1 - i };
            costs[i] = measure(runs[i].0, runs[i].1, effort.seconds.min(1.5))?;
        }
        rounds.push(costs);
    }
    let seen = status(kernel)?.names.unwrap_or_default();
    ensure!(
        seen.kernel_names >= names.len() as u64,
        "the kernel lacks names: {seen:?}"
    );
    let pairs = |own: usize, other: usize, of: fn(Cost) -> f64| -> Vec<(f64, f64)> {
        rounds.iter().map(|costs| (of(costs[own]), of(costs[other]))).collect()
    };
    let metric = |what: &str| format!("{what}_{}_names", names.len());
    let (unit, totals) = ("CPU µs/query with the client", pairs(0, 1, |cost| cost.total));
    let mut figures = Vec::from_iter(Figure::of_costs("dns", metric("kernel"), "knot", unit, &totals));
    for (own, other, contender) in [(2, 1, "knot"), (2, 3, "echo"), (5, 4, "knot"), (5, 6, "echo")] {
        let metric = metric(&format!("user_{}_in_flight", runs[own].1));
        let costs = pairs(own, other, |cost| cost.server);
        figures.extend(Figure::of_costs("dns", metric, contender, "CPU µs/query", &costs));
    }
    Ok(figures)
}

fn measure(side: &Side, window: u32, seconds: f64) -> anyhow::Result<Cost> {
    let (folder, before) = (side.host.folder().display(), cpu_seconds(side.server)?);
    let line = format!("lab-tool queries {folder}/names --window {window} --duration {seconds}");
    let report: Queries = side.host.sh_in(Some(side.netns), &line)?.json()?;
    ensure!(report.lost == 0, "queries failed in {}: {report:?}", side.netns);
    let (server, per_query) = (cpu_seconds(side.server)? - before, 1e6 / report.answered as f64);
    Ok(Cost {
        server: server * per_query,
        total: (server + report.cpu_seconds) * per_query,
    })
}
