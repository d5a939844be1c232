//! `netctl status`: everything on one screen.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use clap::Args;
use model::{
    ApiError, Code,
    api::{AddressView, BackendView, NodeHealth, NodeView, ServiceView, Status, StatusSummary},
};
use tokio::time::sleep;

use crate::{
    Run,
    commands::{address, datapath, endpoint, names, network, node, service, upgrade},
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
const LOOK: Duration = Duration::from_millis(500);

pub(crate) async fn run(cx: &Context, args: StatusArgs) -> Run {
    if !args.watch {
        let (status, extras) = fetch(cx).await?;
        output::stdout(&render(&status, &extras, cx.out)?)?;
        if status.revision >= super::recovery::FIRST_REVISION {
            super::recovery::name_recent_losses(cx).await;
        }
        // Only table output signals degradation in the exit code; programs judge the response themselves.
        return match matches!(cx.out.format, Format::Table | Format::Wide) && is_degraded(&status) {
            true => Err(ApiError::new(Code::Degraded, "", "")),
            false => Ok(()),
        };
    }
    let terminal = io::stdout().is_terminal();
    let mut last = String::new();
    loop {
        // Keep watching while the daemon restarts.
        let fetched = fetch(cx).await;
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
                output::stdout(&format!("{clear}{text}"))?;
            }
            last = text;
        }
        sleep(LOOK).await;
    }
}

/// The parts of the screen that [`Status`] lacks.
#[derive(Default)]
struct Extras {
    omitted_backends: u64,
    addresses: Vec<AddressView>,
    https: Vec<model::api::HttpsView>,
    upgrade: Option<String>,
    outages: Vec<model::api::NodeOutage>,
    bypassed: Vec<model::api::BypassedRules>,
    /// Lines about data that services with `--volumes move` have left behind.
    left_data: String,
}

async fn fetch_summary(cx: &Context) -> Result<StatusSummary, ApiError> {
    let whole = async {
        Ok(StatusSummary {
            status: cx.client.get("/v1/status").await?,
            omitted_backends: 0,
        })
    };
    if matches!(cx.out.format, Format::Json) {
        return whole.await;
    }
    let mut summary: StatusSummary = match cx.client.get("/v1/status/summary").await {
        // A netd before 0.4.
        Err(e) if e.code == Code::NotFound => return whole.await,
        answer => answer?,
    };
    if matches!(cx.out.format, Format::Wide) && summary.omitted_backends > 0 {
        summary.status.services = cx.client.list("/v1/services").await?.items;
        summary.omitted_backends = 0;
    }
    Ok(summary)
}

/// Whether the summary has left its backends out, since all serve.
fn is_summarised(s: &ServiceView) -> bool {
    s.backends.is_empty() && s.ready > 0 && s.ready == s.wanted
}

async fn fetch(cx: &Context) -> Result<(Status, Extras), ApiError> {
    let summary = fetch_summary(cx).await;
    let StatusSummary {
        status,
        omitted_backends,
    } = summary.map_err(|e| names::with_frozen_table(e, cx.client.target()))?;
    let has_names = status
        .services
        .iter()
        .any(|view| !view.service.spec.fields.https.is_empty());
    let extras = Extras {
        omitted_backends,
        addresses: address::list(cx).await?,
        https: match status.converged {
            Some(_) if has_names => cx.client.get("/v1/https").await.unwrap_or_default(),
            _ => Vec::new(),
        },
        upgrade: upgrade::reminder(cx).await?,
        outages: node::outages(cx).await,
        left_data: match status
            .services
            .iter()
            .any(|view| view.service.spec.fields.volumes.is_some())
        {
            true => super::volume::notes_on_left_data(cx, |_| true).await,
            false => String::new(),
        },
        // Only the leader knows, and the status says so if that is away.
        bypassed: match status.converged {
            Some(_) => datapath::bypassed_rules(cx).await.unwrap_or_default(),
            None => Vec::new(),
        },
    };
    Ok((status, extras))
}

/// Whether the status screen shows any problem.
fn is_degraded(s: &Status) -> bool {
    let dead = |n: &NodeView| matches!(n.health, NodeHealth::Down | NodeHealth::DaemonDown);
    let short = |s: &ServiceView| {
        let v = wait::service_progress(s, &[]);
        !v.job && v.ready < v.wanted && !is_summarised(s)
    };
    s.nodes.iter().any(dead) || s.services.iter().any(short) || !trouble(s).is_empty()
}

fn render(s: &Status, extras: &Extras, out: Output) -> Result<String, ApiError> {
    match out.format {
        Format::Json => {
            let mut text = serde_json::to_string_pretty(s).unwrap_or_default();
            text.push('\n');
            Ok(text)
        }
        Format::Name => Ok(format!("{}\n", s.cluster)),
        Format::Table | Format::Wide => screen(s, extras, out),
    }
}

fn screen(s: &Status, extras: &Extras, out: Output) -> Result<String, ApiError> {
    let mut text = String::new();
    if s.me.is_none() {
        text.push_str("this node is in no cluster\ntry: netctl cluster init\ntry: netctl cluster join TOKEN ADDR\n");
        problems(&mut text, s, extras, out);
        return Ok(text);
    }
    text.push_str(&format!("cluster {}\n", s.cluster));
    let leader = s
        .leader
        .and_then(|id| s.nodes.iter().find(|n| n.id == id))
        .map_or_else(|| paint("none known", Tone::Bad, out.color), label);
    text.push_str(&format!("leader {leader}\n"));
    let (line, tone) = revision(s);
    text.push_str(&format!("{}\n", paint(&line, tone, out.color)));
    section(&mut text, "nodes", &node::table(&s.nodes, &extras.outages), out)?;
    if !extras.addresses.is_empty() {
        section(&mut text, "addresses", &address::table(&extras.addresses), out)?;
    }
    if !extras.https.is_empty() {
        section(&mut text, "https", &super::https::table(&extras.https), out)?;
    }
    if !s.networks.is_empty() {
        section(&mut text, "networks", &network::table(&s.networks), out)?;
    }
    if !s.services.is_empty() {
        section(&mut text, "services", &services(&s.services), out)?;
    }
    if extras.omitted_backends > 0 {
        text.push_str(&format!(
            "  {} healthy backends are not shown; try: netctl status -o wide\n",
            extras.omitted_backends
        ));
    }
    text.push_str(&format!(
        "\nkernel writes  {} in the last of {} reconciles, {} in all\n",
        s.writes.last, s.writes.runs, s.writes.total
    ));
    if let Some(line) = s.names.as_ref().and_then(names::summary) {
        text.push_str(&format!("names          {line}\n"));
    }
    if let Some(encryption) = &s.encryption {
        text.push_str(&format!("encryption     {}\n", encryption.summary()));
    }
    if let Some(reminder) = &extras.upgrade {
        text.push_str(&format!("upgrade        {reminder}\n"));
    }
    let drops = counters(s, true);
    if !drops.is_empty() {
        text.push_str(&format!("drops          {drops}\n"));
    }
    let others = counters(s, false);
    if !others.is_empty() {
        text.push_str(&format!("counters       {others}\n"));
    }
    for warning in s
        .services
        .iter()
        .filter_map(|view| datapath::warning(view, &extras.bypassed))
    {
        text.push_str(&format!("\nwarning: {}\n", paint(&warning, Tone::Warn, out.color)));
    }
    problems(&mut text, s, extras, out);
    Ok(text)
}

fn label(n: &NodeView) -> String {
    format!("{} ({})", n.id, n.hostname)
}

fn section(text: &mut String, title: &str, table: &Table, out: Output) -> Result<(), ApiError> {
    text.push_str(&format!("\n{title}\n"));
    let within = Output {
        width: out.width.map(|w| w.saturating_sub(2)),
        ..out
    };
    for line in table.render(within, &[])?.lines() {
        text.push_str(&format!("  {line}\n"));
    }
    Ok(())
}

/// `revision 42 applied on 3/3 living nodes`, plus the lagging and dead nodes.
fn revision(s: &Status) -> (String, Tone) {
    let Some(converged) = s.converged else {
        let line = format!(
            "revision {} known, {} applied here; the state of the other nodes is unknown",
            s.revision, s.applied
        );
        return (line, Tone::Warn);
    };
    let (living, dead): (Vec<&NodeView>, Vec<&NodeView>) = s.nodes.iter().partition(|n| n.health == NodeHealth::Ready);
    let lag: Vec<String> = living
        .iter()
        .filter(|n| n.applied.is_none_or(|a| a < s.revision))
        .map(|n| label(n))
        .collect();
    let mut line = format!(
        "revision {} applied on {}/{} living nodes",
        s.revision,
        living.len() - lag.len(),
        living.len()
    );
    if !lag.is_empty() {
        line.push_str(&format!("; not yet on {}", lag.join(", ")));
    }
    if !dead.is_empty() {
        let names: Vec<String> = dead.iter().map(|n| label(n)).collect();
        line.push_str(&format!("; not counted: {}", names.join(", ")));
    }
    let tone = match (converged, dead.is_empty()) {
        (true, true) => Tone::Good,
        (true, false) => Tone::Warn,
        (false, _) => Tone::Bad,
    };
    (line, tone)
}

/// Formats either the drop counters or the others, largest first.
fn counters(s: &Status, drops: bool) -> String {
    let mut picked: Vec<(&String, &u64)> = s
        .counters
        .iter()
        .filter(|(k, _)| k.starts_with("drop") == drops)
        .collect();
    picked.sort_by(|a, b| b.1.cmp(a.1).then(a.0.cmp(b.0)));
    let texts: Vec<String> = picked
        .iter()
        .map(|(k, v)| {
            let bare = k.trim_start_matches("drops").trim_start_matches("drop");
            let bare = bare.trim_start_matches(['_', '.', '-', '/', ':', ' ']);
            let name = if drops && !bare.is_empty() { bare } else { k };
            format!("{name} {v}")
        })
        .collect();
    texts.join(", ")
}

fn problems(text: &mut String, s: &Status, extras: &Extras, out: Output) {
    let backends =
        s.services.iter().map(|service| service.backends.len()).sum::<usize>() + extras.omitted_backends as usize;
    for finding in netd_doctor::size::examine(s.nodes.len(), backends) {
        text.push_str(&format!(
            "\nwarning: {}\n",
            paint(&finding.reason, Tone::Warn, out.color)
        ));
    }
    if !extras.left_data.is_empty() {
        text.push_str(&format!("\n{}", extras.left_data));
    }
    // `docker stack deploy` drops the warnings about a new service.
    for view in &s.services {
        for warning in netd_swarm::service::label_warnings(&view.service.spec) {
            text.push_str(&format!("note: service {}: {warning}\n", view.name));
        }
    }
    let all = trouble(s);
    if !all.is_empty() {
        text.push_str("\nproblems\n");
    }
    for p in all {
        text.push_str(&format!("  {}\n", paint(&p, Tone::Bad, out.color)));
    }
    for view in &s.networks {
        if let Some(warning) =
            netd_swarm::network::unmet_protection(&view.name, &view.annotations, s.encryption.as_ref())
        {
            text.push_str(&format!("\nwarning: {}\n", paint(&warning, Tone::Warn, out.color)));
        }
    }
}

/// One line for each problem.
fn trouble(s: &Status) -> Vec<String> {
    let own = s.problems.iter().cloned();
    let others = s.nodes.iter().filter(|n| !n.me);
    let others = others.flat_map(|n| n.problems.iter().map(|p| format!("{}: {p}", label(n))));
    let services = s.services.iter();
    let services = services.filter_map(|v| Some(format!("{}: {}", v.name, v.why()?)));
    own.chain(others).chain(services).collect()
}

const SERVICES: &[Column] = &[
    column("NAME"),
    column("HEALTHY"),
    column("VIPS / ADDRESSES"),
    column("PORTS / NODE"),
    column("STATE"),
    column("WHY OUT"),
];

/// One row for each service, followed by one for each backend.
fn services(services: &[ServiceView]) -> Table {
    let mut table = Table::new(SERVICES);
    for s in services {
        let ports = s.service.published().texts();
        let head = vec![
            cell(&s.name),
            match is_summarised(s) {
                true => Cell::toned(format!("{}/{}", s.ready, s.wanted), Tone::Good),
                false => service::health_cell(s),
            },
            cell(service::vips(&s.service).join(",")),
            cell(ports.join(",")),
            cell(""),
            cell(""),
        ];
        table.row(&s.name, head, s);
        for b in &s.backends {
            table.row(&b.endpoint, backend(b), b);
        }
    }
    table
}

fn backend(b: &BackendView) -> Vec<Cell> {
    let v4 = b.v4.map(|a| a.to_string());
    let v6 = b.v6.map(|a| a.to_string());
    let addresses: Vec<String> = v4.into_iter().chain(v6).collect();
    let (mark, tone) = if b.in_use {
        ("in", Tone::Good)
    } else {
        ("out", Tone::Bad)
    };
    vec![
        cell(format!("  {}", b.endpoint)),
        Cell::toned(mark, tone),
        cell(addresses.join(",")),
        cell(format!("{} {}", b.node, b.hostname).trim_end()),
        endpoint::state_cell(b.state),
        cell(b.why.as_deref().unwrap_or_default()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    const PLAIN: Output = Output {
        format: Format::Table,
        color: false,
        width: None,
    };

    #[test]
    fn the_screen() {
        insta::assert_snapshot!(screen(&fixture::status(), &Extras::default(), PLAIN).unwrap());
    }

    #[test]
    fn in_no_cluster() {
        let mut s = fixture::status();
        s.me = None;
        s.problems = vec!["no BTF: CONFIG_DEBUG_INFO_BTF is not set".into()];
        insta::assert_snapshot!(screen(&s, &Extras::default(), PLAIN).unwrap());
    }

    #[test]
    fn who_has_the_revision() {
        let mut s = fixture::status();
        for n in &mut s.nodes {
            n.health = NodeHealth::Ready;
            n.applied = Some(42);
        }
        assert_eq!(
            revision(&s),
            ("revision 42 applied on 3/3 living nodes".into(), Tone::Good)
        );
        s.nodes[1].applied = Some(40);
        s.nodes[2].health = NodeHealth::Down;
        s.converged = Some(false);
        let (line, tone) = revision(&s);
        assert_eq!(
            line,
            "revision 42 applied on 1/2 living nodes; not yet on @2 (beta); not counted: @3 (gamma)"
        );
        assert_eq!(tone, Tone::Bad);
        s.converged = None;
        assert!(revision(&s).0.contains("other nodes is unknown"));
    }

    #[test]
    fn it_is_degraded_as_long_as_anything_is_missing() {
        let mut s = fixture::status();
        s.problems.clear();
        s.nodes.iter_mut().for_each(|n| n.health = NodeHealth::Ready);
        s.nodes.iter_mut().for_each(|n| n.problems.clear());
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
        assert!(degraded(&|s| s.nodes[2].problems.push("the disk is full".into())));
        assert!(degraded(&|s| s.problems.push("no manager is reached".into())));
        assert!(degraded(&|s| s.services[1].backends[0].in_use = false));
        for ready in [1, 2] {
            let summarise = |s: &mut Status| {
                let web = &mut s.services[1];
                (web.backends, web.ready, web.wanted) = (Vec::new(), ready, 2);
            };
            assert_eq!(degraded(&summarise), ready < 2);
        }
        assert!(degraded(&|s| s.services[0].service.problem = Some("no node".into())));
    }

    #[test]
    fn colours_mark_what_is_wrong() {
        let color = Output { color: true, ..PLAIN };
        let text = screen(&fixture::status(), &Extras::default(), color).unwrap();
        assert!(text.contains("\x1b[31mdown\x1b[0m"), "{text}");
    }
}
