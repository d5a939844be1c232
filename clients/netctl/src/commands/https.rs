//! `netctl https ...`, and the wait for a name's certificate.

use std::time::Duration;

use clap::Subcommand;
use model::{
    ApiError, Code, ServiceSpec,
    api::{ChangeAnswer, Done, HttpsView, ServiceView},
    hint,
    https::PROXY,
    reasons::v0_4,
};
use netd_util::clock::unix_secs;

use crate::{
    Run,
    context::{Context, ListArgs, WaitArgs},
    output::{Cell, Column, Table, Tone, cell, column, maybe, optional, stderr},
    progress::Progress,
    timestamps::rfc3339,
    wait::{Poller, not_converged},
};

/// The leader keeps at least so many seconds between two attempts.
const LEAST_PAUSE: u64 = 60;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the names, their services and their certificates.
    #[command(visible_alias = "list", after_help = "Example:\n  netctl https ls")]
    Ls(ListArgs),
    /// Replace the key of the account at the CA, and order all certificates anew, after a leak or a revocation.
    #[command(after_help = "Example:\n  netctl https rotate")]
    Rotate,
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> Run {
    match verb {
        Verb::Ls(args) => list(cx, &args).await,
        Verb::Rotate => {
            let changed: ChangeAnswer = cx.client.post("/v1/https/rotate", &Done {}).await?;
            cx.out.done(&changed.message, "", &changed)
        }
    }
}

async fn list(cx: &Context, args: &ListArgs) -> Run {
    let views: Vec<HttpsView> = cx.client.get("/v1/https").await?;
    cx.out.table(&table(&views), &args.filter)?;
    for (view, problem) in views.iter().filter_map(|view| Some((view, view.problem.as_ref()?))) {
        stderr(&format!("warning: https://{}: {problem}\n", view.name));
    }
    Ok(())
}

fn time(seconds: u64) -> String {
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
];

pub(super) fn table(views: &[HttpsView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for view in views {
        let state = match (view.served, &view.problem) {
            (true, None) => Cell::toned("served", Tone::Good),
            (true, Some(_)) => Cell::toned("at risk", Tone::Warn),
            (false, None) => Cell::toned("pending", Tone::Warn),
            (false, Some(_)) => Cell::toned("failed", Tone::Bad),
        };
        let cells = vec![
            cell(&view.name),
            cell(&view.service),
            cell(view.port),
            state,
            maybe(view.expires_at.map(time)),
            maybe(view.next_order_at.map(time)),
            cell(view.certificate.as_deref().unwrap_or_default()),
        ];
        table.row(&view.name, cells, view);
    }
    table
}

pub(super) fn sentence(view: &HttpsView) -> String {
    let until = view.expires_at.map(time).unwrap_or_default();
    format!(
        "https://{} -> {}:{}, with a certificate until {until:.10}",
        view.name, view.service, view.port
    )
}

/// Has a failed order repeated soon, since the user may have mended its cause.
pub(super) async fn retry(cx: &Context, name: &str) -> Result<HttpsView, ApiError> {
    cx.client.post(&format!("/v1/https/{name}/retry"), &Done {}).await
}

/// Waits for the names in the labels of these services.
pub(super) async fn labels_served<'a>(
    cx: &Context,
    args: &WaitArgs,
    specs: impl Iterator<Item = &'a ServiceSpec>,
) -> Run {
    let mut states = Vec::new();
    for spec in specs {
        // netd leaves a label without effect if release 0.3 has stored it, and it is wrong or cannot be served.
        for name in model::https::labelled(spec).unwrap_or_default().keys() {
            if spec.fields.https.contains_key(name) {
                states.push(retry(cx, name).await?);
            } else {
                stderr(&format!(
                    "warning: the label of https://{name} has no effect; `netctl service publish SERVICE https://{name}` says why\n"
                ));
            }
        }
    }
    for state in states {
        stderr(&format!("{}\n", sentence(&served(cx, args, &state).await?)));
    }
    Ok(())
}

/// Waits until the proxy serves a name. `retried` is the answer of [`retry`].
pub(super) async fn served(cx: &Context, args: &WaitArgs, retried: &HttpsView) -> Result<HttpsView, ApiError> {
    let name = retried.name.as_str();
    let (mut poller, mut progress, mut last) = (Poller::new(args.timeout), Progress::new(cx.out), String::new());
    let awaited = retried
        .next_order_at
        .filter(|at| retried.order_failed && *at <= unix_secs() + LEAST_PAUSE);
    loop {
        let views = cx.client.get::<Vec<HttpsView>>("/v1/https").await;
        let mut patience = args.timeout;
        let mut is_progress = true;
        let state = match views.map(|views| views.into_iter().find(|view| view.name == name)) {
            Ok(Some(view)) if view.order_failed && view.next_order_at == awaited => {
                patience += Duration::from_secs(LEAST_PAUSE);
                format!(
                    "waiting for the next attempt at {}",
                    awaited.map(time).unwrap_or_default()
                )
            }
            Ok(Some(view))
                if view.served
                    && view
                        .next_order_at
                        .is_none_or(|at| awaited.is_none() || at > unix_secs()) =>
            {
                view.problem
                    .iter()
                    .for_each(|problem| progress.note(&format!("warning: https://{name}: {problem}")));
                return Ok(view);
            }
            // An expired certificate is no failure while its successor is being ordered.
            Ok(Some(HttpsView {
                problem: Some(problem),
                order_failed,
                expires_at,
                ..
            })) if order_failed || expires_at.is_none_or(|at| at > unix_secs()) => {
                let (why, advice) = hint::split(&problem);
                return Err(not_converged(
                    format!("https://{name} is stored, but not served: {why}"),
                    advice,
                ));
            }
            Ok(Some(view)) => {
                let pending = pending(cx, &view).await;
                is_progress = pending.is_progress;
                pending.message
            }
            Ok(None) => {
                return Err(ApiError::new(
                    Code::NotFound,
                    format!("somebody has removed https://{name}"),
                    "netctl https ls",
                ));
            }
            Err(e) if e.retryable => e.message,
            Err(e) => return Err(e),
        };
        if state != last && is_progress {
            poller.extend(patience);
        }
        progress.say(&format!("https://{name}: {state}"));
        if !poller.wait().await {
            return Err(not_converged(
                format!("https://{name} is stored, but not served yet: {state}"),
                "netctl https ls",
            ));
        }
        last = state;
    }
}

/// What a name that is not served yet waits for.
struct Pending {
    message: String,
    /// Whether a change to this message extends the timeout.
    is_progress: bool,
}

async fn pending(cx: &Context, view: &HttpsView) -> Pending {
    match cx.client.get::<ServiceView>(&format!("/v1/services/{PROXY}")).await {
        // A task that keeps failing changes its message, but makes no progress.
        Ok(ServiceView { failing: Some(why), .. }) => Pending {
            is_progress: !v0_4::is_about_task_of(&why, PROXY) || v0_4::mentions_pull(&why),
            message: why,
        },
        Ok(proxy) if proxy.ready > 0 && view.expires_at.is_none() => Pending {
            message: "ordering its certificate".into(),
            is_progress: true,
        },
        Ok(proxy) if proxy.ready > 0 => Pending {
            message: format!("waiting for each task of {PROXY} to load it"),
            is_progress: true,
        },
        _ => Pending {
            message: format!("{PROXY} is starting"),
            is_progress: false,
        },
    }
}

/// For changes of nodes, which may take the proxy's last place.
pub(super) async fn warn_without_proxy(cx: &Context, progress: &mut Progress) {
    let path = format!("/v1/services/{}", model::https::PROXY);
    if cx
        .client
        .get::<model::api::ServiceView>(&path)
        .await
        .is_ok_and(|proxy| proxy.wanted == 0)
    {
        progress.note("warning: no node may run the proxy now, so no site is served; try: netctl cluster update https-constraints=EXPR");
    }
}
