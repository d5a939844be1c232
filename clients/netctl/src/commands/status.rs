//! `netctl status`: nodes, networks, services and problems on one screen.
//!
//! Most of it comes from one request, as a [`Status`]. Further requests fill in the [`Extras`]. A
//! *revision* is a position in the history of the cluster's state, and a *backend* is an address to which a
//! service sends connections.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use clap::Args;
use model::{
    ApiError, Code,
    api::{AddressView, BackendView, HttpsView, NodeHealth, NodeView, ServiceView, Status, StatusSummary},
};
use tokio::time::sleep;

use crate::{
    CommandResult,
    commands::{address, collisions, datapath, endpoint, names, network, node, service, status_problems, upgrade},
    context::Context,
    output::{self, Cell, Column, Format, Output, Table, Tone, cell, column, paint},
    wait,
};

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  netctl status\n  netctl status --watch\n  netctl status -o json")]
pub(crate) struct StatusArgs {
    /// Refresh whenever the status changes, until interrupted.
    #[arg(short, long)]
    watch: bool,
}

/// Poll interval of `--watch`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn run(cx: &Context, args: StatusArgs) -> CommandResult {
    if args.watch {
        output::while_stdout_is_read(watch_status(cx)).await
    } else {
        print_status(cx).await
    }
}

async fn print_status(cx: &Context) -> CommandResult {
    let (status, extras) = fetch_status(cx).await?;
    output::stdout(&render(&status, &extras, cx.out)?)?;
    if status.revision >= super::recovery::FIRST_REVISION {
        super::recovery::print_recent_losses(cx).await;
    }

    // Only table output signals degradation in the exit code; programs judge the response themselves.
    if matches!(cx.out.format, Format::Table | Format::Wide) && is_degraded(&status) {
        return Err(ApiError::new(Code::Degraded, "", ""));
    }
    Ok(())
}

/// Redraws the status whenever it changes.
async fn watch_status(cx: &Context) -> CommandResult {
    let terminal = io::stdout().is_terminal();
    let mut last = String::new();
    loop {
        // Keep watching while the daemon restarts.
        let fetched = fetch_status(cx).await;
        let is_for_stderr = fetched.is_err() && matches!(cx.out.format, Format::Json | Format::Name);
        let text = match fetched {
            Ok((status, extras)) => render(&status, &extras, cx.out)?,
            Err(e) if e.retryable => format!("{}\n", e.message),
            Err(e) => return Err(e),
        };

        if text != last {
            // Home, then clear to the end of the screen (ECMA-48 CUP, ED): without a flicker.
            let clear = if terminal { "\x1b[H\x1b[J" } else { "" };
            if is_for_stderr {
                output::stderr(&text);
            } else {
                output::stdout_unescaped(clear)?;
                output::stdout(&text)?;
            }
            last = text;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The parts of the screen that [`Status`] lacks.
#[derive(Default)]
struct Extras {
    omitted_backends: u64,
    addresses: Vec<AddressView>,
    https: Vec<HttpsView>,
    upgrade: Option<String>,
    outages: Vec<model::api::NodeOutage>,
    bypassed: Vec<model::api::BypassedRules>,
    /// Warnings about outside packets from the networks' subnets.
    collisions: std::collections::BTreeSet<String>,
    /// Lines about data that services with `--volumes move` have left behind.
    left_data: String,
}

/// Fetches the status. netd may omit healthy backends from a summary, but `-o wide` and `-o json` get all.
async fn fetch_summary(cx: &Context) -> Result<StatusSummary, ApiError> {
    if matches!(cx.out.format, Format::Json) {
        return Ok(StatusSummary {
            status: cx.client.get("/v1/status").await?,
            omitted_backends: 0,
        });
    }

    let mut summary: StatusSummary = cx.client.get("/v1/status/summary").await?;
    if matches!(cx.out.format, Format::Wide) && summary.omitted_backends > 0 {
        summary.status.services = cx.client.list("/v1/services").await?.items;
        summary.omitted_backends = 0;
    }
    Ok(summary)
}

/// Whether the summary omits this service's backends, because all of them are healthy.
fn is_summarised(view: &ServiceView) -> bool {
    view.backends.is_empty() && view.ready > 0 && view.ready == view.wanted
}

async fn fetch_status(cx: &Context) -> Result<(Status, Extras), ApiError> {
    let summary = fetch_summary(cx).await;
    let StatusSummary {
        status,
        omitted_backends,
    } = summary.map_err(|e| names::with_table_age(e, cx.client.target()))?;
    if matches!(cx.out.format, Format::Json | Format::Name) {
        return Ok((status, Extras::default()));
    }

    let has_https_routes = status
        .services
        .iter()
        .any(|view| model::https::has_routes(&view.service.spec));

    let has_leader = status.converged.is_some();
    let fetch_https = async {
        if has_leader && has_https_routes {
            cx.client.get("/v1/https").await.unwrap_or_default()
        } else {
            Vec::new()
        }
    };
    // Only the leader knows, and the status says so if that is away.
    let fetch_bypassed = async {
        if has_leader {
            datapath::bypassed_rules(cx).await.unwrap_or_default()
        } else {
            Vec::new()
        }
    };

    let (addresses, https, upgrade, outages, left_data, collisions, bypassed) = tokio::join!(
        address::fetch_addresses(cx),
        fetch_https,
        upgrade::reminder(cx),
        node::fetch_outages(cx),
        super::volume::notes_on_left_data(cx, |_| true),
        collisions::fetch_warnings(cx, has_leader),
        fetch_bypassed,
    );
    let extras = Extras {
        omitted_backends,
        addresses: addresses?,
        https,
        upgrade: upgrade?,
        outages,
        bypassed,
        collisions,
        left_data,
    };
    Ok((status, extras))
}

/// Whether the status screen shows any problem.
fn is_degraded(status: &Status) -> bool {
    let has_dead_node = status
        .nodes
        .iter()
        .any(|node| matches!(node.health, NodeHealth::Down | NodeHealth::DaemonDown));
    let has_error = status.problem_groups().iter().any(|group| group.problem.is_error());
    has_dead_node || has_error || status.services.iter().any(lacks_backends)
}

fn lacks_backends(view: &ServiceView) -> bool {
    let progress = wait::service_progress(view, &[]);
    !progress.job && progress.ready < progress.wanted && !is_summarised(view)
}

fn render(status: &Status, extras: &Extras, out: Output) -> Result<String, ApiError> {
    match out.format {
        Format::Json => {
            let mut text = serde_json::to_string_pretty(status).unwrap_or_default();
            text.push('\n');
            Ok(text)
        }
        Format::Name => Ok(format!("{}\n", status.cluster)),
        Format::Table | Format::Wide => render_screen(status, extras, out),
    }
}

fn render_screen(status: &Status, extras: &Extras, out: Output) -> Result<String, ApiError> {
    let mut text = String::new();
    if status.me.is_none() {
        text.push_str("this node is in no cluster\ntry: netctl setup\ntry: netctl cluster join TOKEN ADDR\n");
        append_notes_and_problems(&mut text, status, extras, out);
        return Ok(text);
    }

    text.push_str(&format!("cluster {}\n", status.cluster));
    let leader = status
        .leader
        .and_then(|id| status.nodes.iter().find(|node| node.id == id))
        .map_or_else(|| paint("none known", Tone::Bad, out.color), node_label);
    text.push_str(&format!("leader {leader}\n"));
    let (line, tone) = describe_revision(status);
    text.push_str(&format!("{}\n", paint(&line, tone, out.color)));

    append_section(
        &mut text,
        "nodes",
        &node::text_table(&status.nodes, &extras.outages),
        out,
    )?;
    if !extras.addresses.is_empty() {
        append_section(&mut text, "addresses", &address::table(&extras.addresses), out)?;
    }
    if !extras.https.is_empty() {
        append_section(&mut text, "https", &super::https::table(&extras.https), out)?;
    }
    if !status.networks.is_empty() {
        append_section(&mut text, "networks", &network::table(&status.networks), out)?;
    }
    if !status.services.is_empty() {
        append_section(
            &mut text,
            "services",
            &services_table(&status.services, &extras.https),
            out,
        )?;
    }
    if extras.omitted_backends > 0 {
        text.push_str(&format!(
            "  {} healthy backends are not shown; try: netctl status -o wide\n",
            extras.omitted_backends
        ));
    }

    append_details(&mut text, status, extras, out);
    append_notes_and_problems(&mut text, status, extras, out);
    Ok(text)
}

/// Appends the one-line summaries below the tables, and the warnings.
fn append_details(text: &mut String, status: &Status, extras: &Extras, out: Output) {
    text.push_str(&format!(
        "\nkernel writes  {} in the last of {} reconciles, {} in all\n",
        status.writes.last, status.writes.runs, status.writes.total
    ));
    if let Some(line) = status.names.as_ref().and_then(names::summary) {
        text.push_str(&format!("names          {line}\n"));
    }
    if let Some(encryption) = &status.encryption {
        text.push_str(&format!("encryption     {}\n", encryption.summary()));
    }
    if let Some(reminder) = &extras.upgrade {
        text.push_str(&format!("upgrade        {reminder}\n"));
    }

    let drops = format_counters(status, CounterKind::Drop);
    if !drops.is_empty() {
        text.push_str(&format!("drops          {drops}\n"));
    }
    let others = format_counters(status, CounterKind::Other);
    if !others.is_empty() {
        text.push_str(&format!("counters       {others}\n"));
    }

    let open_databases = status
        .services
        .iter()
        .flat_map(|view| netd_doctor::databases::open_port_warnings(&view.name, &view.service))
        .map(|warning| warning.to_string());
    for warning in status
        .services
        .iter()
        .filter_map(|view| datapath::bypass_warning(view, &extras.bypassed))
        .chain(extras.collisions.iter().cloned())
        .chain(open_databases)
    {
        append_warning(text, &warning, out);
    }
}

fn append_warning(text: &mut String, warning: &str, out: Output) {
    text.push_str(&format!("\nwarning: {}\n", paint(warning, Tone::Warn, out.color)));
}

fn node_label(node: &NodeView) -> String {
    format!("{} ({})", node.id, node.hostname)
}

fn append_section(text: &mut String, title: &str, table: &Table, out: Output) -> Result<(), ApiError> {
    text.push_str(&format!("\n{title}\n"));
    let indented = Output {
        width: out.width.map(|w| w.saturating_sub(2)),
        ..out
    };
    for line in table.render(indented, &[])?.lines() {
        text.push_str(&format!("  {line}\n"));
    }
    Ok(())
}

/// Formats `revision 42 applied on 3/3 living nodes`, followed by the lagging and the dead nodes.
fn describe_revision(status: &Status) -> (String, Tone) {
    let Some(converged) = status.converged else {
        let line = format!(
            "revision {} known, {} applied here; the state of the other nodes is unknown",
            status.revision, status.applied
        );
        return (line, Tone::Warn);
    };

    let (living, dead): (Vec<&NodeView>, Vec<&NodeView>) =
        status.nodes.iter().partition(|node| node.health == NodeHealth::Ready);
    let lag: Vec<String> = living
        .iter()
        .filter(|node| node.applied.is_none_or(|a| a < status.revision))
        .map(|node| node_label(node))
        .collect();

    let mut line = format!(
        "revision {} applied on {}/{} living nodes",
        status.revision,
        living.len() - lag.len(),
        living.len()
    );
    if !lag.is_empty() {
        line.push_str(&format!("; not yet on {}", lag.join(", ")));
    }
    if !dead.is_empty() {
        let names: Vec<String> = dead.iter().map(|node| node_label(node)).collect();
        line.push_str(&format!("; not counted: {}", names.join(", ")));
    }

    let tone = match (converged, dead.is_empty()) {
        (true, true) => Tone::Good,
        (true, false) => Tone::Warn,
        (false, _) => Tone::Bad,
    };
    (line, tone)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CounterKind {
    /// Counts dropped packets.
    Drop,
    Other,
}

impl CounterKind {
    /// Classifies a key of [`Status::counters`], which is one flat map of both kinds.
    fn of(key: &str) -> Self {
        if key.starts_with("drop") {
            Self::Drop
        } else {
            Self::Other
        }
    }
}

/// Formats the counters of one kind, largest first.
fn format_counters(status: &Status, kind: CounterKind) -> String {
    let mut picked: Vec<(&String, &u64)> = status
        .counters
        .iter()
        .filter(|(key, _)| CounterKind::of(key) == kind)
        .collect();
    picked.sort_by(|a, b| b.1.cmp(a.1).then(a.0.cmp(b.0)));

    let texts: Vec<String> = picked
        .iter()
        .map(|(key, count)| {
            let bare = key.trim_start_matches("drops").trim_start_matches("drop");
            let bare = bare.trim_start_matches(['_', '.', '-', '/', ':', ' ']);
            let name = if kind == CounterKind::Drop && !bare.is_empty() {
                bare
            } else {
                key
            };
            format!("{name} {count}")
        })
        .collect();
    texts.join(", ")
}

fn append_notes_and_problems(text: &mut String, status: &Status, extras: &Extras, out: Output) {
    let backends = status
        .services
        .iter()
        .map(|service| service.backends.len())
        .sum::<usize>()
        + extras.omitted_backends as usize;
    for finding in netd_doctor::size::examine(status.nodes.len(), backends) {
        append_warning(text, &finding.reason, out);
    }
    if !extras.left_data.is_empty() {
        text.push_str(&format!("\n{}", extras.left_data));
    }

    // `docker stack deploy` drops the warnings about a new service.
    for view in &status.services {
        for warning in netd_swarm::service::label_warnings(&view.service.spec) {
            text.push_str(&format!("note: service {}: {warning}\n", view.name));
        }

        // The message names the guards that the rollback has kept.
        let rollback = view.service.rollout.as_ref().filter(|rollout| rollout.is_rollback());
        if let Some(rollback) = rollback.filter(|rollback| !rollback.message.is_empty()) {
            text.push_str(&format!(
                "note: service {}: its update was rolled back: {}\n",
                view.name, rollback.message
            ));
        }

        let networks = status
            .networks
            .iter()
            .map(|view| (&view.name, &view.network, &view.annotations));
        if let Some(warning) = netd_swarm::service::lost_udp_replies(&view.service.spec, networks) {
            text.push_str(&format!("warning: service {}: {warning}\n", view.name));
        }
    }

    text.push_str(&status_problems::render(status, out));

    for view in &status.networks {
        if let Some(warning) =
            netd_swarm::network::unmet_protection(&view.name, &view.annotations, status.encryption.as_ref())
        {
            append_warning(text, &warning, out);
        }
    }
}

const SERVICE_COLUMNS: &[Column] = &[
    column("NAME"),
    column("HEALTHY"),
    column("VIPS / ADDRESSES"),
    column("PORTS / NODE"),
    column("STATE"),
    column("WHY OUT"),
];

/// One row for each service, followed by one for each backend.
fn services_table(services: &[ServiceView], routes: &[HttpsView]) -> Table {
    let mut table = Table::new(SERVICE_COLUMNS);
    for view in services {
        let ports = view.service.published().texts();
        let head = vec![
            cell(&view.name),
            if is_summarised(view) {
                Cell::toned(format!("{}/{}", view.ready, view.wanted), Tone::Good)
            } else {
                service::health_cell(view)
            },
            cell(service::vips(&view.service).join(",")),
            cell(ports.join(",")),
            cell(""),
            Cell::toned(describe_failing_routes(view, routes), Tone::Bad),
        ];
        table.text_row(head);
        for backend in &view.backends {
            table.text_row(backend_cells(backend));
        }
    }
    table
}

/// Names the service's routes that fail many of their requests. Its backends may all be in use nevertheless.
fn describe_failing_routes(view: &ServiceView, routes: &[HttpsView]) -> String {
    let failing = routes
        .iter()
        .filter(|route| route.service == view.name)
        .filter_map(|route| {
            let percentage = route.traffic.as_ref()?.high_failure_percentage()?;
            Some(format!("https://{} fails {percentage} %", route.key()))
        });
    Vec::from_iter(failing).join(", ")
}

fn backend_cells(backend: &BackendView) -> Vec<Cell> {
    let v4 = backend.v4.map(|a| a.to_string());
    let v6 = backend.v6.map(|a| a.to_string());
    let addresses: Vec<String> = v4.into_iter().chain(v6).collect();
    let (mark, tone) = if backend.in_use {
        ("in", Tone::Good)
    } else {
        ("out", Tone::Bad)
    };
    vec![
        cell(format!("  {}", backend.endpoint)),
        Cell::toned(mark, tone),
        cell(addresses.join(",")),
        cell(format!("{} {}", backend.node, backend.hostname).trim_end()),
        endpoint::state_cell(backend.state),
        cell(backend.why.as_deref().unwrap_or_default()),
    ]
}

#[cfg(test)]
mod tests {
    use model::problem::Problem;

    use super::*;
    use crate::fixture;

    const PLAIN: Output = Output {
        format: Format::Table,
        color: false,
        width: None,
    };

    #[test]
    fn the_screen() {
        insta::assert_snapshot!(render_screen(&fixture::status(), &Extras::default(), PLAIN).unwrap());
    }

    #[test]
    fn in_no_cluster() {
        let mut s = fixture::status();
        s.me = None;
        s.nodes.clear();
        let no_btf = Problem::new("no BTF: CONFIG_DEBUG_INFO_BTF is not set", "");
        s.problem_details = vec![no_btf, fixture::unplaced_task()];
        insta::assert_snapshot!(render_screen(&s, &Extras::default(), PLAIN).unwrap());
    }

    #[test]
    fn who_has_the_revision() {
        let mut s = fixture::status();
        for n in &mut s.nodes {
            n.health = NodeHealth::Ready;
            n.applied = Some(42);
        }
        assert_eq!(
            describe_revision(&s),
            ("revision 42 applied on 3/3 living nodes".into(), Tone::Good)
        );
        s.nodes[1].applied = Some(40);
        s.nodes[2].health = NodeHealth::Down;
        s.converged = Some(false);
        let (line, tone) = describe_revision(&s);
        assert_eq!(
            line,
            "revision 42 applied on 1/2 living nodes; not yet on @2 (beta); not counted: @3 (gamma)"
        );
        assert_eq!(tone, Tone::Bad);
        s.converged = None;
        assert!(describe_revision(&s).0.contains("other nodes is unknown"));
    }

    #[test]
    fn it_is_degraded_as_long_as_anything_is_missing() {
        let mut s = fixture::status();
        s.problem_details = Vec::new();
        s.nodes.iter_mut().for_each(|n| n.health = NodeHealth::Ready);
        for v in &mut s.services {
            v.service.problem = None;
            v.backends.iter_mut().for_each(|b| b.in_use = true);
        }
        assert!(!is_degraded(&s));
        let degraded = |change: &dyn Fn(&mut Status)| {
            let mut s = s.clone();
            change(&mut s);
            is_degraded(&s)
        };
        assert!(degraded(&|s| s.nodes[2].health = NodeHealth::Down));
        let has = |problem: Problem| degraded(&|s| s.problem_details = vec![problem.clone()]);
        assert!(has(Problem::new("the disk is full", "").on_node(model::NodeId(3))));
        assert!(has(Problem::new("no manager is reached", "")));
        assert!(degraded(&|s| s.services[1].backends[0].in_use = false));
        for ready in [1, 2] {
            let summarise = |s: &mut Status| {
                let web = &mut s.services[1];
                (web.backends, web.ready, web.wanted) = (Vec::new(), ready, 2);
            };
            assert_eq!(degraded(&summarise), ready < 2);
        }
        assert!(has(fixture::unplaced_task()));
    }

    #[test]
    fn colours_mark_what_is_wrong() {
        let color = Output { color: true, ..PLAIN };
        let text = render_screen(&fixture::status(), &Extras::default(), color).unwrap();
        assert!(text.contains("\x1b[31mdown\x1b[0m"), "{text}");
    }
}
