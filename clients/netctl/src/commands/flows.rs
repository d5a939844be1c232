//! `netctl flows`: shows the traffic counters of all nodes, by service, backend and ingress node.
//!
//! The *ingress* node is the one at which a connection has entered. `--total` prints the counters
//! themselves; otherwise netctl prints the rates between successive readings. So the number type `N` is
//! `u64` or `f64`.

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
    CommandResult,
    bad_argument::BadArgument,
    context::{Context, parse_duration},
    output::{self, Cell, Column, Format, Output, Table, cell, column, optional, optional_cell},
    timestamps,
};

const TRAFFIC_COLUMNS: &[Column] = &[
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
const DROP_COLUMNS: &[Column] = &[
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
    #[arg(long, default_value = "2s", value_parser = parse_interval, value_name = "TIME")]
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

fn parse_interval(text: &str) -> Result<Duration, BadArgument> {
    match parse_duration(text)? {
        time if time < Duration::from_millis(100) => Err(BadArgument::new(text, "is shorter than 100ms")),
        time => Ok(time),
    }
}

type Rows<N> = BTreeMap<FlowKey, FlowCounts<N>>;

/// Traffic that network policy has denied. The order of the fields is the order of the rows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Denial {
    to: String,
    from: String,
    port: String,
    reason: String,
}

/// The number or rate of denied packets.
type Denials<N> = BTreeMap<Denial, N>;

/// Fetches the denied packets, which only `--drops` shows.
async fn fetch_denials(cx: &Context, args: &FlowArgs) -> Result<Denials<u64>, ApiError> {
    let mut totals = Denials::new();
    if !args.drops {
        return Ok(totals);
    }

    for edge in super::policy::fetch_policy(cx).await?.edges {
        if let Some(name) = &args.service
            && edge.from != name.as_str()
            && edge.to != name.as_str()
        {
            continue;
        }
        for (reason, packets) in edge.denials() {
            let denial = Denial {
                to: edge.to.clone(),
                from: edge.from.clone(),
                port: edge.ports.clone(),
                reason: reason.to_owned(),
            };
            *totals.entry(denial).or_default() += packets;
        }
    }
    Ok(totals)
}

/// Returns the packets per second of each denial whose counter has grown.
fn denial_rates(previous: &Denials<u64>, current: &Denials<u64>, elapsed: Duration) -> Denials<f64> {
    let mut rates = Denials::new();
    for (denial, packets) in current {
        let increase = packets.saturating_sub(previous.get(denial).copied().unwrap_or(0));
        if increase > 0 {
            rates.insert(denial.clone(), increase as f64 / elapsed.as_secs_f64());
        }
    }
    rates
}

pub(crate) async fn run(cx: &Context, args: FlowArgs) -> CommandResult {
    let query = args.service.as_ref().map(|name| format!("?service={name}"));
    let path = format!("/v1/flows{}", query.unwrap_or_default());
    let first: Flows = cx.client.get(&path).await?;
    note_new_gaps(&Flows::default(), &first);
    if !args.total {
        return output::while_stdout_is_read(follow_rates(cx, &args, &path, first)).await;
    }

    let all = first.nodes.values().flat_map(|node| &node.rows);
    let rows = args.group(all.map(|row| (&row.key, &row.counts)));
    let denials = fetch_denials(cx, &args).await?;
    let text = args.render(cx.out, &first, &rows, &denials, |count| format_scaled(count as f64))?;
    output::stdout(&text)
}

/// Prints a table of rates at each interval, until `--count` is reached.
async fn follow_rates(cx: &Context, args: &FlowArgs, path: &str, mut previous: Flows) -> CommandResult {
    let mut denied = fetch_denials(cx, args).await?;
    let mut denied_at = tokio::time::Instant::now();
    let mut ticks = tokio::time::interval(args.interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // The first tick completes at once.
    ticks.tick().await;

    for _ in 0..args.count.unwrap_or(u64::MAX) {
        ticks.tick().await;
        let current: Flows = match cx.client.get(path).await {
            Ok(current) => current,
            // netd may be restarting, so an endless run goes on, unless its service is gone.
            Err(e) if args.count.is_none() && e.code != model::Code::NotFound => {
                output::stderr(&format!("note: {}; trying again\n", e.message));
                continue;
            }
            Err(e) => return Err(e),
        };

        note_new_gaps(&previous, &current);
        let rows = args.group(current.rates_since(&previous).iter());

        // A failed request loses no denial: the next rate then covers both intervals.
        let mut rates = Denials::new();
        if let Ok(totals) = fetch_denials(cx, args).await {
            rates = denial_rates(&denied, &totals, denied_at.elapsed());
            denied = totals;
            denied_at = tokio::time::Instant::now();
        }

        let mut text = args.render(cx.out, &current, &rows, &rates, format_scaled)?;
        if matches!(cx.out.format, Format::Table | Format::Wide) {
            text = format!("{}, per second\n{text}\n", timestamps::rfc3339(unix_ms()));
        }
        output::stdout(&text)?;
        previous = current;
    }
    Ok(())
}

/// Prints why figures are missing, unless they were missing in the previous reading too.
fn note_new_gaps(previous: &Flows, current: &Flows) {
    for (_, why) in current.gaps.iter().filter(|(id, _)| !previous.gaps.contains_key(id)) {
        output::stderr(&format!("note: figures are missing: {why}\n"));
    }
    for (id, node) in &current.nodes {
        if node.sampling == 0 && previous.nodes.get(id).is_none_or(|n| n.sampling != 0) {
            let name = &node.hostname;
            output::stderr(&format!(
                "note: {name} counts no connections or bytes: its metrics.sampling is 0\n"
            ));
        }
    }
}

impl FlowArgs {
    /// Adds up the rows that `--by` does not distinguish.
    fn group<'a, N>(&self, rows: impl Iterator<Item = (&'a FlowKey, &'a FlowCounts<N>)>) -> Rows<N>
    where
        N: Copy + Default + AddAssign + 'a,
    {
        let mut grouped = Rows::<N>::new();
        for (key, counts) in rows {
            if self.drops && counts.drops.is_empty() {
                continue;
            }

            let mut key = key.clone();
            if matches!(self.by, Some(Grouping::Service | Grouping::Backend)) {
                key.ingress = None;
            }
            if matches!(self.by, Some(Grouping::Service | Grouping::Ingress)) {
                key.backend = None;
                key.backend_node = None;
            }
            *grouped.entry(key).or_default() += counts;
        }
        grouped
    }

    fn render<N>(
        &self,
        out: Output,
        flows: &Flows,
        rows: &Rows<N>,
        denials: &Denials<N>,
        format_number: fn(N) -> String,
    ) -> Result<String, ApiError>
    where
        N: Copy + Serialize + std::iter::Sum,
    {
        if out.format == Format::Json {
            return render_json(flows, rows, denials);
        }

        let table = if self.drops {
            drops_table(flows, rows, denials, format_number)
        } else {
            traffic_table(flows, rows, format_number)
        };
        table.render(out, &[])
    }
}

fn render_json<N: Copy + Serialize>(flows: &Flows, rows: &Rows<N>, denials: &Denials<N>) -> Result<String, ApiError> {
    let rows: Vec<_> = rows
        .iter()
        .map(|(key, counts)| json!({ "key": key, "counts": counts }))
        .collect();
    let mut line = json!({ "at_ms": unix_ms(), "rows": rows, "gaps": flows.gaps });
    if !denials.is_empty() {
        line["denials"] = denials
            .iter()
            .map(|(denial, drops)| {
                let Denial { to, from, port, reason } = denial;
                json!({"from": from, "to": to, "port": port, "reason": reason, "drops": drops})
            })
            .collect();
    }
    output::json_line(&line)
}

fn traffic_table<N: Copy + std::iter::Sum>(flows: &Flows, rows: &Rows<N>, format_number: fn(N) -> String) -> Table {
    let mut table = Table::new(TRAFFIC_COLUMNS);
    for (key, counts) in rows {
        let drops = counts.drops.values().copied().sum();
        let figures = [
            counts.connections,
            counts.bytes_in,
            counts.bytes_out,
            counts.retransmissions,
            drops,
        ];
        let mut cells = Vec::from(key_cells(flows, key));
        cells.extend(figures.map(format_number).map(cell));
        table.row(row_name(key), cells, &());
    }
    table
}

/// Lists the drops by reason, and then the denials. Only a denial names a client and a port.
fn drops_table<N: Copy>(flows: &Flows, rows: &Rows<N>, denials: &Denials<N>, format_number: fn(N) -> String) -> Table {
    let mut table = Table::new(DROP_COLUMNS);
    for (key, counts) in rows {
        for (reason, drops) in &counts.drops {
            let mut cells = Vec::from(key_cells(flows, key));
            cells.extend([cell(reason), cell(format_number(*drops)), cell(""), cell("")]);
            table.row(row_name(key), cells, &());
        }
    }

    for (Denial { to, from, port, reason }, drops) in denials {
        let mut cells = vec![cell(to), cell(""), cell(""), cell("")];
        cells.extend([cell(reason), cell(format_number(*drops)), cell(from), cell(port)]);
        table.row(to, cells, &());
    }
    table
}

fn row_name(key: &FlowKey) -> &str {
    key.service.as_ref().map_or("-", Name::as_str)
}

fn key_cells(flows: &Flows, key: &FlowKey) -> [Cell; 4] {
    let hostname = |id: NodeId| flows.nodes.get(&id).map_or(id.to_string(), |n| n.hostname.clone());
    [
        optional_cell(key.service.as_ref()),
        optional_cell(key.backend.as_ref()),
        optional_cell(key.backend_node.map(hostname)),
        optional_cell(key.ingress.map(hostname)),
    ]
}

/// Formats a number with a decimal prefix: `0.05`, `12`, `3.4k`, `120M`.
fn format_scaled(n: f64) -> String {
    let units = [(1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")];
    let (size, unit) = units.into_iter().find(|(size, _)| n >= *size).unwrap_or((1.0, ""));
    let steps = if n < 1.0 { 100.0 } else { 10.0 };
    // Summing an empty list of floats gives -0.0, whose sign would be printed.
    format!("{}{unit}", (n.abs() / size * steps).round() / steps)
}
