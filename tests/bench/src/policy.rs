//! How soon a new rule holds on three nodes.

use std::{
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, ensure};
use lab::{Lab, Options, traffic::Tally};

use super::{Effort, figure::Figure};

const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let lab = Lab::new("bench-policy", Options::new(3, 1, programs))?;
    lab.form_cluster()?;
    let (n1, server) = (lab.host("n1")?, lab.client()?);
    server.serve("server", &["lab-tool", "serve"])?;
    n1.netctl("network create app --policy-out enforce")?.ok()?;
    let clients = lab
        .nodes()
        .iter()
        .map(|node| Ok((node, node.attach("client", "app", None)?)))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut delays = Vec::new();
    for round in 0..effort.rounds {
        let mut loads = Vec::new();
        for (node, client) in &clients {
            let line = format!(
                "nsenter --net={} lab-tool tally --announce --bye --rate 250 --duration 2 --to {}",
                client.netns,
                server.at(80)
            );
            let mut load = node.spawn(&format!("load-{round}"), &Vec::from_iter(line.split(' ')))?;
            load.line("ready", LIMIT)?;
            loads.push(load);
        }
        let asked_at = UNIX_EPOCH.elapsed()?.as_millis() as u64;
        tests::managers::http(
            &n1.socket(),
            "POST",
            "/v1/policy/rules",
            None,
            r#"{"add": ["network:app outside:80"]}"#,
        )?;
        let tallies = loads
            .iter_mut()
            .map(|load| load.report(LIMIT))
            .collect::<anyhow::Result<Vec<Tally>>>()?;
        ensure!(
            tallies.iter().all(|tally| tally.ok() > 0),
            "the rule did not hold in time: {tallies:?}"
        );
        let last = tallies
            .iter()
            .filter_map(|tally| tally.last_failure_at)
            .max()
            .context("nothing was refused")?;
        delays.push(last.saturating_sub(asked_at) as f64);
        n1.netctl("policy rm network:app outside:80")?.ok()?;
    }
    Ok(vec![Figure::own("policy", "new_rule", "ms", &delays)])
}
