//! CPU time per query: the kernel's program, netd in user space, and Knot, with the same names and client.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, ensure};
use hyper::Method;
use lab::{Host, eventually, traffic::Queries};
use serde_json::json;
use tests::{resolve, status};

use super::{CLIENT, knot};
use crate::bench::{Effort, figure::Figure, process::cpu_seconds, socket::Socket};
use crate::ui;

/// Queries in flight for a busy server.
const WINDOW: u32 = 32;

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
    let side = |host, netns, server| Side { host, netns, server };
    let (in_kernel, in_netd) = (
        side(kernel, CLIENT, kernel.netd_pid()?),
        side(user, CLIENT, user.netd_pid()?),
    );
    let knot = side(user, knot::NETNS, knotd.pid()?);
    let runs = [
        (&in_kernel, 1),
        (&knot, 1),
        (&in_netd, 1),
        (&knot, WINDOW),
        (&in_netd, WINDOW),
    ];
    let (mut totals, mut single, mut busy) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..effort.rounds {
        let mut costs = [Cost::default(); 5];
        for i in 0..runs.len() {
            // Alternate the order, so that drift favours no side.
            let i = if round % 2 == 0 { i } else { runs.len() - 1 - i };
            costs[i] = measure(runs[i].0, runs[i].1, effort.seconds.min(1.5))?;
        }
        let [in_kernel, knot, in_netd, busy_knot, busy_netd] = costs;
        totals.push((in_kernel.total, knot.total));
        single.push((in_netd.server, knot.server));
        busy.push((busy_netd.server, busy_knot.server));
    }
    let seen = status(kernel)?.names.unwrap_or_default();
    ensure!(
        seen.kernel_names >= names.len() as u64,
        "the kernel lacks names: {seen:?}"
    );
    let rows = [
        ("kernel".to_owned(), "CPU µs/query with the client", totals),
        ("user_1_in_flight".to_owned(), "CPU µs/query", single),
        (format!("user_{WINDOW}_in_flight"), "CPU µs/query", busy),
    ];
    let figures = rows.iter().filter_map(|(metric, unit, rounds)| {
        Figure::of_costs("dns", format!("{metric}_{}_names", names.len()), "knot", unit, rounds)
    });
    Ok(figures.collect())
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
