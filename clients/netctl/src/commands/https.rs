//! `netctl https`, and the wait for a public name's certificate.
//!
//! For each name, the leader *orders* a certificate from an ACME authority, unless the user has supplied
//! one. The name is *served* once the proxy, a service that netd manages itself, has loaded that
//! certificate.

use std::time::Duration;

use clap::Subcommand;
use model::{
    ApiError, Code, ServiceSpec,
    api::{ChangeAnswer, Done, HttpsView, RouteTraffic, ServiceView},
    https::{PROXY, RouteKey},
    reasons::FailingReason,
    spec::AcmeChallenge,
};
use netd_util::{clock::unix_secs, shell::Word};

use super::https_logs::{self, AccessLogArgs, format_latency};
use crate::{
    CommandResult,
    context::{Context, ListArgs, WaitArgs},
    output::{Cell, Column, Table, Tone, cell, column, optional, optional_cell, stderr, wide},
    progress::Progress,
    timestamps::rfc3339,
    wait::{Poller, not_converged},
};

/// The leader keeps at least this many seconds between two attempts to order a certificate.
const MIN_ORDER_INTERVAL_SECS: u64 = 60;
/// The further wait for a DNS challenge. A provider may take minutes to bring a record to all its name servers.
const DNS_CHALLENGE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the routes with their services, their certificates, and their requests of the last 5 minutes.
    #[command(
        visible_alias = "list",
        after_help = "\
Example:
  netctl https ls

The figures cover all nodes. A client that has left counts as 4xx. Percentiles are estimates, and leave out
WebSockets. -o wide adds 3XX, P50 and P99."
    )]
    Ls(ListArgs),
    /// Show the requests that the proxy has answered, from all its nodes.
    #[command(after_help = "\
Examples:
  netctl https logs -f
  netctl https logs shop.example.com --errors --tail 20

-o wide adds the version of HTTP, the route and the user agent. -o json prints an object for each request, with
at_ms, hostname, route, client, protocol, method, host, path, status, bytes_in, bytes_out, duration_us,
user_agent and error.")]
    Logs(AccessLogArgs),
    /// Replace the key of the account at the CA, and order all certificates anew, after a leak or a revocation.
    #[command(after_help = "Example:\n  netctl https rotate")]
    Rotate,
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Ls(args) => list(cx, &args).await,
        Verb::Logs(args) => https_logs::run(cx, args).await,
        Verb::Rotate => {
            let changed: ChangeAnswer = cx.client.post("/v1/https/rotate", &Done {}).await?;
            cx.out.print_result(&changed.message, "", &changed)
        }
    }
}

async fn list(cx: &Context, args: &ListArgs) -> CommandResult {
    let views: Vec<HttpsView> = cx.client.get("/v1/https").await?;
    cx.out.print_table(&table(&views), &args.filter)?;
    let traffic = views.iter().find_map(|view| view.traffic.as_ref());
    if let Some(traffic) = traffic.filter(|traffic| !traffic.missing_nodes.is_empty()) {
        let nodes = traffic.missing_nodes.join(", ");
        stderr(&format!(
            "note: the requests of {nodes} are missing; try: netctl node ls\n"
        ));
    }
    for view in &views {
        for remark in view.problem.iter().map(ToString::to_string).chain(view.warning.clone()) {
            stderr(&format!("warning: https://{}: {remark}\n", view.key()));
        }
    }
    Ok(())
}

fn format_time(seconds: u64) -> String {
    rfc3339(seconds.saturating_mul(1000)).replace(".000", "")
}

const COLUMNS: &[Column] = &[
    column("NAME"),
    column("SERVICE"),
    column("PORT"),
    column("STATE"),
    column("EXPIRES"),
    column("NEXT ORDER"),
    optional("SECRET"),
    optional("REDIRECT"),
    optional("REQUESTS"),
    optional("2XX"),
    wide("3XX"),
    optional("4XX"),
    optional("5XX"),
    wide("P50"),
    optional("P95"),
    wide("P99"),
    optional("ACCESS"),
];

pub(super) fn table(views: &[HttpsView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for view in views {
        let is_failing = view.traffic.as_ref().is_some_and(|traffic| traffic.failing);
        let state = match (view.served, &view.problem) {
            _ if is_failing => Cell::toned("failing", Tone::Bad),
            (true, None) => Cell::toned("served", Tone::Good),
            (true, Some(_)) => Cell::toned("at risk", Tone::Warn),
            (false, None) => Cell::toned("pending", Tone::Warn),
            (false, Some(_)) => Cell::toned("failed", Tone::Bad),
        };
        let mut cells = vec![
            cell(view.key()),
            cell(&view.service),
            optional_cell(view.spec.redirect.is_none().then_some(view.port)),
            state,
            optional_cell(view.expires_at.map(format_time)),
            optional_cell(view.next_order_at.map(format_time)),
            cell(view.certificate.as_deref().unwrap_or_default()),
            optional_cell(view.spec.redirect.as_ref()),
        ];
        cells.extend(view.traffic.iter().flat_map(traffic_cells));
        cells.resize(COLUMNS.len() - 1, Cell::default());
        cells.push(access_cell(view));
        table.row(view.key().to_string(), cells, view);
    }
    table
}

/// Names the guards of a route.
fn access_cell(view: &HttpsView) -> Cell {
    match (view.spec.password.is_some(), view.has_allow_list) {
        (true, true) => cell("allow-list,password"),
        (true, false) => cell("password"),
        (false, true) => cell("allow-list"),
        (false, false) => cell("open"),
    }
}

/// Returns the cells from `REQUESTS` to `P99`.
fn traffic_cells(traffic: &RouteTraffic) -> Vec<Cell> {
    let mut cells = vec![cell(traffic.requests)];
    for class in ["2xx", "3xx", "4xx", "5xx"] {
        let count = traffic.statuses.get(class).copied().unwrap_or_default();
        let is_alarming = class == "5xx" && count > 0;
        cells.push(Cell::toned(count, if is_alarming { Tone::Bad } else { Tone::Plain }));
    }
    for latency in [traffic.p50_us, traffic.p95_us, traffic.p99_us] {
        cells.push(optional_cell(latency.map(format_latency)));
    }
    cells
}

/// Formats a route and where it leads: `https://shop.example.com/api -> api:8080`.
pub(super) fn describe_target(view: &HttpsView) -> String {
    match &view.spec.redirect {
        Some(target) => format!("https://{} redirects to {target}", view.key()),
        None => format!("https://{} -> {}:{}", view.key(), view.service, view.port),
    }
}

pub(super) fn describe_route(view: &HttpsView) -> String {
    let until = view.expires_at.map(format_time).unwrap_or_default();
    let password = if view.spec.password.is_some() {
        "a password and "
    } else {
        ""
    };
    format!(
        "{}, with {password}a certificate until {until:.10}",
        describe_target(view)
    )
}

/// Asks the leader to repeat a failed order soon, since the user may have fixed its cause. Returns the route's state.
pub(super) async fn retry_order(cx: &Context, key: &RouteKey) -> Result<HttpsView, ApiError> {
    let path = format!("/v1/https/{}/retry", key.name);
    let first_of_name: HttpsView = cx.client.post(&path, &Done {}).await?;
    if first_of_name.key() == *key {
        return Ok(first_of_name);
    }

    let views: Vec<HttpsView> = cx.client.get("/v1/https").await?;
    let view = views.into_iter().find(|view| view.key() == *key);
    view.ok_or_else(|| removed_meanwhile(key))
}

fn removed_meanwhile(key: &RouteKey) -> ApiError {
    let message = format!("somebody has removed https://{key}");
    ApiError::new(Code::NotFound, message, "netctl https ls")
}

/// Retries the orders for the names in the labels of these services, and waits until all are served.
///
/// It skips the routes for which `is_awaited` returns false.
pub(super) async fn wait_for_labelled_names<'a>(
    cx: &Context,
    args: &WaitArgs,
    specs: impl Iterator<Item = &'a ServiceSpec>,
    is_awaited: impl Fn(&RouteKey) -> bool,
) -> CommandResult {
    let mut states = Vec::new();
    for spec in specs {
        // A stored service may have labels that were never checked. If such a label is wrong or cannot be served, netd
        // makes no route of it, and there is nothing to wait for.
        let stored = model::https::routes_of(spec);
        let labelled = model::https::routes_from_labels(spec).unwrap_or_default();
        for name in labelled.keys().filter(|name| is_awaited(name)) {
            if stored.contains_key(name) {
                states.push(retry_order(cx, name).await?);
            } else {
                stderr(&format!(
                    "warning: the label of https://{name} has no effect; `netctl service publish SERVICE {}` says why\n",
                    Word(format!("https://{name}"))
                ));
            }
        }
    }

    for state in states {
        let served = wait_until_served(cx, args, &state).await?;
        stderr(&format!("{}\n", describe_route(&served)));
    }
    Ok(())
}

/// Waits until the proxy serves a name. `retried` is the answer of [`retry_order`].
///
/// Each step of progress restarts the timeout. A new problem with the name ends the wait at once.
pub(super) async fn wait_until_served(
    cx: &Context,
    args: &WaitArgs,
    retried: &HttpsView,
) -> Result<HttpsView, ApiError> {
    let name = retried.key();
    let mut poller = Poller::new(args.timeout);
    let mut progress = Progress::new(cx.out);
    let mut last_state = String::new();
    let mut last_warning = None;
    // If a failed order is about to be repeated, its old error must not end the wait.
    let retry_at = retried
        .next_order_at
        .filter(|at| retried.order_failed && *at <= unix_secs() + MIN_ORDER_INTERVAL_SECS);

    loop {
        let views = cx.client.get::<Vec<HttpsView>>("/v1/https").await;
        let mut timeout = args.timeout;
        let mut is_progress = true;
        let mut next_command = "netctl https ls".to_owned();
        let state = match views.map(|views| views.into_iter().find(|view| view.key() == name)) {
            Ok(Some(view)) if view.order_failed && view.next_order_at == retry_at => {
                timeout += Duration::from_secs(MIN_ORDER_INTERVAL_SECS);
                format!(
                    "waiting for the next attempt at {}",
                    retry_at.map(format_time).unwrap_or_default()
                )
            }
            Ok(Some(view)) if is_served_after_retry(&view, retry_at) => {
                let new_warning = view.warning.as_ref().filter(|_| view.warning != last_warning);
                for remark in view.problem.iter().map(ToString::to_string).chain(new_warning.cloned()) {
                    progress.note(&format!("warning: https://{name}: {remark}"));
                }
                return Ok(view);
            }
            // An expired certificate is no failure while its successor is being ordered.
            Ok(Some(HttpsView {
                problem: Some(problem),
                order_failed,
                expires_at,
                ..
            })) if order_failed || expires_at.is_none_or(|at| at > unix_secs()) => {
                return Err(not_converged(
                    format!("https://{name} is stored, but not served: {}", problem.message),
                    &problem.hint(),
                ));
            }
            Ok(Some(view)) if uses_dns_challenge(&view) && is_order_due(&view) => {
                timeout += DNS_CHALLENGE_TIMEOUT;
                "ordering its certificate by a DNS challenge".to_owned()
            }
            Ok(Some(view)) => {
                if let Some(warning) = view.warning.as_ref().filter(|_| view.warning != last_warning) {
                    progress.note(&format!("warning: https://{name}: {warning}"));
                    last_warning.clone_from(&view.warning);
                }
                let pending = pending_step(cx, &view).await;
                is_progress = pending.is_progress;
                if pending.proxy_fails {
                    next_command = format!("netctl service logs {PROXY}");
                }
                pending.message
            }
            Ok(None) => return Err(removed_meanwhile(&name)),
            Err(e) if e.retryable => e.message,
            Err(e) => return Err(e),
        };

        if state != last_state && is_progress {
            poller.extend(timeout);
        }
        progress.set_status(&format!("https://{name}: {state}"));
        if !poller.wait().await {
            return Err(not_converged(
                format!("https://{name} is stored, but not served yet: {state}"),
                &next_command,
            ));
        }
        last_state = state;
    }
}

/// Whether the name is served, and the order that was to be repeated at `retry_at`, if any, is no longer due.
///
/// During that order an older certificate may serve the name, which says nothing about the order's success.
fn is_served_after_retry(view: &HttpsView, retry_at: Option<u64>) -> bool {
    let is_retrying = retry_at.is_some() && is_order_due(view);
    view.served && !is_retrying
}

fn uses_dns_challenge(view: &HttpsView) -> bool {
    view.name.starts_with('*') || view.spec.challenge == Some(AcmeChallenge::Dns)
}

fn is_order_due(view: &HttpsView) -> bool {
    view.next_order_at.is_some_and(|at| at <= unix_secs())
}

/// What a name that is not served yet waits for.
struct Pending {
    message: String,
    /// Whether a change to this message extends the timeout.
    is_progress: bool,
    /// Whether the proxy's tasks end by themselves, so that their output has the cause.
    proxy_fails: bool,
}

/// Derives from the proxy's service what the name waits for. A proxy that cannot be read counts as starting.
async fn pending_step(cx: &Context, view: &HttpsView) -> Pending {
    let progress = |message: String| Pending {
        message,
        is_progress: true,
        proxy_fails: false,
    };
    match cx.client.get::<ServiceView>(&format!("/v1/services/{PROXY}")).await {
        Ok(proxy) if proxy.failing.is_some() => {
            let proxy_fails = proxy.failing_reason == Some(FailingReason::TaskFails);
            Pending {
                message: proxy.failing.unwrap_or_default(),
                // A task that keeps failing changes its message, but makes no progress.
                is_progress: !proxy_fails,
                proxy_fails,
            }
        }
        Ok(proxy) if proxy.ready > 0 && view.expires_at.is_none() => progress("ordering its certificate".into()),
        Ok(proxy) if proxy.ready > 0 => progress(format!("waiting for each task of {PROXY} to load it")),
        _ => Pending {
            message: format!("{PROXY} is starting"),
            is_progress: false,
            proxy_fails: false,
        },
    }
}

/// Warns if no node may run the proxy. A change of a node's labels or availability can cause that.
pub(super) async fn warn_without_proxy(cx: &Context, progress: &mut Progress) {
    let proxy = cx.client.get::<ServiceView>(&format!("/v1/services/{PROXY}")).await;
    if proxy.is_ok_and(|proxy| proxy.wanted == 0) {
        progress.note("warning: no node may run the proxy now, so no site is served; try: netctl cluster update https-constraints=EXPR");
    }
}
