//! `netctl flows`

use std::{collections::BTreeMap, ops::AddAssign, time::Duration};

use clap::{Args, ValueEnum};
use model::{
    ApiError, Name, NodeId,
    api::{FlowCounts, FlowKey, Flows},
};
use netd_util::clock::unix_ms;
use serde::Serialize;
use serde_json::json;

use crate::{
    Run,
    context::{Context, duration},
    output::{self, Cell, Column, Format, Output, Table, cell, column, maybe, optional},
    timestamps,
};

const TRAFFIC: &[Column] = &[
    column("SERVICE"),
    optional("BACKEND"),
    optional("NODE"),
    optional("INGRESS"),
    column("CONNECTIONS"),
    column("BYTES-IN"),
    column("BYTES-OUT"),
    column("RETRANS"),
    column("DROPS"),
];
const DROPS: &[Column] = &[
    column("SERVICE"),
    optional("BACKEND"),
    optional("NODE"),
    optional("INGRESS"),
    column("REASON"),
    column("DROPS"),
    optional("FROM"),
    optional("PORT"),
];

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  netctl flows\n  netctl flows --service web --by backend\n  netctl flows --drops --total"
)]
pub(crate) struct FlowArgs {
    /// Show only drops, with a line for each reason.
    #[arg(long)]
    drops: bool,
    /// Show only this service.
    #[arg(long, value_name = "SERVICE")]
    service: Option<Name>,
    /// Add up the lines of each service, backend or ingress node.
    #[arg(long, value_enum, value_name = "GROUP")]
    by: Option<Grouping>,
    /// Time between two readings. IPVS updates its counters every 2 s.
    #[arg(long, default_value = "2s", value_parser = interval, value_name = "TIME")]
    interval: Duration,
    /// Exit after this many tables.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Print the counters once, instead of following their rates.
    #[arg(long, conflicts_with_all = ["interval", "count"])]
    total: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Grouping {
    Service,
    Backend,
    Ingress,
}

fn interval(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        time if time < Duration::from_millis(100) => Err(format!("{text:?} is shorter than 100ms")),
        time => Ok(time),
    }
}

type Rows<N> = BTreeMap<FlowKey, FlowCounts<N>>;

/// Packets that policy has denied, by destination, client, port and reason.
type Denials<N> = BTreeMap<[String; 4], N>;

async fn denials(cx: &Context, args: &FlowArgs) -> Result<Denials<u64>, ApiError> {
    let mut all = Denials::new();
    let edges = if args.drops {
        super::policy::edges(cx).await?
    } else {
        Vec::new()
    };
    for edge in edges.iter().filter(|edge| {
        args.service
            .as_ref()
            .is_none_or(|name| [&*edge.from, &edge.to].contains(&name.as_str()))
    }) {
        for (reason, packets) in edge.denials() {
            *all.entry([&edge.to, &edge.from, &edge.ports, reason].map(str::to_owned))
                .or_default() += packets;
        }
    }
    Ok(all)
}

pub(crate) async fn run(cx: &Context, args: FlowArgs) -> Run {
    let query = args.service.as_ref().map(|name| format!("?service={name}"));
    let path = format!("/v1/flows{}", query.unwrap_or_default());
    let first: Flows = cx.client.get(&path).await?;
    note_changes(&Flows::default(), &first);
    if !args.total {
        return follow(cx, &args, &path, first).await;
    }
    let all = first.nodes.values().flat_map(|node| &node.rows);
    let rows = args.group(all.map(|row| (&row.key, &row.counts)));
    output::stdout(&args.render(cx.out, &first, &rows, &denials(cx, &args).await?, |n| scaled(n as f64))?)
}

async fn follow(cx: &Context, args: &FlowArgs, path: &str, mut before: Flows) -> Run {
    let mut denied = (denials(cx, args).await?, tokio::time::Instant::now());
    let mut ticks = tokio::time::interval(args.interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks.tick().await;
    for _ in 0..args.count.unwrap_or(u64::MAX) {
        ticks.tick().await;
        let now: Flows = match cx.client.get(path).await {
            Ok(now) => now,
            // netd may be restarting.
            Err(e) if args.count.is_none() && e.code != model::Code::NotFound => {
                output::stderr(&format!("note: {}; trying again\n", e.message));
                continue;
            }
            Err(e) => return Err(e),
        };
        note_changes(&before, &now);
        let rows = args.group(now.rates_since(&before).iter());
        let mut rates = Denials::new();
        if let Ok(totals) = denials(cx, args).await {
            for (key, packets) in &totals {
                let increase = packets.saturating_sub(denied.0.get(key).copied().unwrap_or(0));
                rates.extend((increase > 0).then(|| (key.clone(), increase as f64 / denied.1.elapsed().as_secs_f64())));
            }
            denied = (totals, tokio::time::Instant::now());
        }
        let mut text = args.render(cx.out, &now, &rows, &rates, scaled)?;
        if matches!(cx.out.format, Format::Table | Format::Wide) {
            text = format!("{}, per second\n{text}\n", timestamps::rfc3339(unix_ms()));
        }
        if !output::stdout_while_read(&text)? {
            break;
        }
        before = now;
    }
    Ok(())
}

/// Says once why figures are missing.
fn note_changes(before: &Flows, now: &Flows) {
    for (_, why) in now.gaps.iter().filter(|(id, _)| !before.gaps.contains_key(id)) {
        output::stderr(&format!("note: figures are missing: {why}\n"));
    }
    for (id, node) in &now.nodes {
        if node.sampling == 0 && before.nodes.get(id).is_none_or(|n| n.sampling != 0) {
            let name = &node.hostname;
            output::stderr(&format!(
                "note: {name} counts no connections or bytes: its metrics.sampling is 0\n"
            ));
        }
    }
}

impl FlowArgs {
    fn group<'a, N>(&self, rows: impl Iterator<Item = (&'a FlowKey, &'a FlowCounts<N>)>) -> Rows<N>
    where
        N: Copy + Default + AddAssign + 'a,
    {
        let mut out = Rows::<N>::new();
        for (key, counts) in rows.filter(|(_, counts)| !self.drops || !counts.drops.is_empty()) {
            let mut key = key.clone();
            if matches!(self.by, Some(Grouping::Service | Grouping::Backend)) {
                key.ingress = None;
            }
            if matches!(self.by, Some(Grouping::Service | Grouping::Ingress)) {
                (key.backend, key.backend_node) = (None, None);
            }
            *out.entry(key).or_default() += counts;
        }
        out
    }

    fn render<N>(
        &self,
        out: Output,
        flows: &Flows,
        rows: &Rows<N>,
        denials: &Denials<N>,
        show: fn(N) -> String,
    ) -> Result<String, ApiError>
    where
        N: Copy + Serialize + std::iter::Sum,
    {
        if out.format == Format::Json {
            let rows: Vec<_> = rows
                .iter()
                .map(|(key, counts)| json!({ "key": key, "counts": counts }))
                .collect();
            let mut line = json!({ "at_ms": unix_ms(), "rows": rows, "gaps": flows.gaps });
            if !denials.is_empty() {
                line["denials"] = denials.iter().map(|([to, from, port, reason], n)| json!({"from": from, "to": to, "port": port, "reason": reason, "drops": n})).collect();
            }
            return output::line(&line);
        }
        let none = || maybe(None::<&str>);
        let mut table = Table::new(if self.drops { DROPS } else { TRAFFIC });
        for (key, c) in rows {
            let mut add = |figures: &[Cell]| {
                let name = key.service.as_ref().map_or("-", Name::as_str);
                table.row(name, [&key_cells(flows, key)[..], figures].concat(), &());
            };
            if self.drops {
                c.drops
                    .iter()
                    .for_each(|(reason, n)| add(&[cell(reason), cell(show(*n)), none(), none()]));
            } else {
                let drops = c.drops.values().copied().sum();
                add(&[c.connections, c.bytes_in, c.bytes_out, c.retransmissions, drops].map(|n| cell(show(n))));
            }
        }
        for ([to, from, port, reason], n) in denials {
            table.row(
                to,
                vec![
                    cell(to),
                    none(),
                    none(),
                    none(),
                    cell(reason),
                    cell(show(*n)),
                    cell(from),
                    cell(port),
                ],
                &(),
            );
        }
        table.render(out, &[])
    }
}

fn key_cells(flows: &Flows, key: &FlowKey) -> [Cell; 4] {
    let hostname = |id: NodeId| flows.nodes.get(&id).map_or(id.to_string(), |n| n.hostname.clone());
    [
        maybe(key.service.as_ref()),
        maybe(key.backend.as_ref()),
        maybe(key.backend_node.map(hostname)),
        maybe(key.ingress.map(hostname)),
    ]
}

/// `0.05`, `12`, `3.4k`, `120M`: powers of 1,000.
fn scaled(n: f64) -> String {
    let units = [(1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")];
    let (size, unit) = units.into_iter().find(|(size, _)| n >= *size).unwrap_or((1.0, ""));
    let steps = if n < 1.0 { 100.0 } else { 10.0 };
    // The sum of no floats is -0.
    format!("{}{unit}", (n.abs() / size * steps).round() / steps)
}
