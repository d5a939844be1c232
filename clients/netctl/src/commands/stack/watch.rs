//! Submits a deployment to the leader, follows it, and cancels it. It goes on without netctl.

use std::{collections::BTreeSet, time::Duration};

use model::{
    ApiError, Code, Name,
    api::{DeploymentState, DeploymentView, ObjectChange, REQUEST_HEADER},
};
use netd_client::Client;
use netd_docker_client::escape;
use netd_util::shell::Word;
use ring::rand::{SystemRandom, generate};
use tokio::time::{Instant, sleep};

use super::report::Report;
use crate::{
    CommandResult,
    commands::cluster_format,
    context::{Context, WaitArgs},
    interrupt,
    output::{Format, stderr},
    progress::Progress,
    wait::not_converged,
};

/// The reason of a deployment that a change of leader has ended, since the cluster's upgrade is not finished.
pub(super) const LEADER_CHANGED: &str = "leader_changed";

/// The leader asks all nodes and registries before it answers, and a second request waits for the first.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The pause between two polls grows from the first to the second of these.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(30), Duration::from_millis(200)];
/// How long netctl tries to reach netd again, at least. That outlasts a restart or an election.
const MIN_RECONNECT_TIME: Duration = Duration::from_secs(30);

pub(super) fn path_of(stack: &str) -> String {
    format!("/v1/stacks/{}", escape(stack))
}

pub(super) fn query(args: &WaitArgs, dry_run: bool) -> String {
    format!(
        "dry_run={dry_run}&detach={}&timeout_ms={}",
        args.detach,
        args.timeout.as_millis()
    )
}

/// Returns a number that any reader of JSON keeps.
pub(super) fn random_number() -> Result<u64, ApiError> {
    let bytes = generate(&SystemRandom::new()).map_err(|e| ApiError::internal("drawing a random number", e))?;
    Ok(u64::from_le_bytes(bytes.expose()) >> 11)
}

/// A node of the previous release does not know the routes of stacks. No other cause makes them answer "not found".
fn explain_old_leader(error: ApiError) -> ApiError {
    if error.code != Code::NotFound {
        return error;
    }
    let message = "the leader deploys stacks, but it or this node still runs an earlier release of netd";
    let hint = "upgrade the managers first, and then this node; until then, deploy with the earlier netctl\n\
                netctl cluster upgrade";
    ApiError::new(Code::Unsupported, message, hint)
}

async fn list_deployments(cx: &Context, stack: &str, id: Option<u64>) -> Result<Vec<DeploymentView>, ApiError> {
    let query = id.map(|id| format!("?id={id}")).unwrap_or_default();
    let listed = cx.client.get(&format!("{}{query}", path_of(stack))).await;
    listed.map_err(explain_old_leader)
}

/// Fails if the cluster cannot deploy a stack for this netctl.
pub(super) async fn require_deploying_leader(cx: &Context, stack: &str) -> CommandResult {
    cluster_format::require_supported(&cx.client).await?;
    list_deployments(cx, stack, Some(0)).await.map(drop)
}

/// Whether the same files may succeed if they are converted and submitted again.
pub(super) fn calls_for_new_submission(error: &ApiError) -> bool {
    error.reason == LEADER_CHANGED || error.reason == "changed"
}

/// Sends a request until the leader takes it, or refuses it for good. All tries have one id, so it takes effect once.
pub(super) async fn submit(
    cx: &Context,
    stack: &str,
    args: &WaitArgs,
    is_dry_run: bool,
    send: impl AsyncFn(&Client) -> Result<DeploymentView, ApiError>,
) -> Result<DeploymentView, ApiError> {
    let netd = cx.client.with_header(REQUEST_HEADER, &random_number()?.to_string());
    let netd = netd.with_timeout(ADMISSION_TIMEOUT);
    let mut progress = Progress::new(cx.out);
    progress.set_status("the leader checks the stack");

    let tries = async {
        let mut began = Instant::now();
        loop {
            let mut error = match send(&netd).await {
                Err(error) if !is_dry_run => error,
                result => return result,
            };
            if error.reason == "pulling" {
                began = Instant::now();
            }
            let is_unanswered = matches!(error.code, Code::Unreachable | Code::Unavailable);
            if error.retryable && is_unanswered {
                if began.elapsed() >= args.timeout.max(MIN_RECONNECT_TIME) {
                    return Err(going_on_error(stack, &error.message, "may have begun"));
                }
            } else if !error.retryable || began.elapsed() >= args.timeout {
                error.message.push_str("\nthis attempt has changed no service");
                return Err(error);
            }
            progress.set_status(&format!("waiting, since {}", error.message));
            sleep(RETRY_DELAY).await;
        }
    };
    interrupt::catch();
    tokio::select! {
        biased;
        () = interrupt::until_pressed(), if !is_dry_run => Err(going_on_error(stack, "interrupted", "may have begun")),
        result = tries => result,
    }
}

fn going_on_error(stack: &str, cause: &str, state: &str) -> ApiError {
    let name = Word(stack);
    not_converged(
        format!("{cause}; the deployment of {stack} {state}"),
        &format!("to watch it: netctl stack watch {name}\nto stop it: netctl stack cancel {name}"),
    )
}

/// Shows the progress of a deployment until it has ended. Fails if it has failed.
pub(super) async fn follow(
    cx: &Context,
    stack: &str,
    mut view: DeploymentView,
    timeout: Duration,
) -> Result<DeploymentView, ApiError> {
    let mut display = Display {
        progress: Progress::new(cx.out),
        is_quiet: cx.out.format == Format::Name,
        printed: BTreeSet::new(),
    };
    let polls = async {
        let [mut pause, longest_pause] = POLL_INTERVALS;
        let mut answered = Instant::now();
        display.show(stack, &view);
        while !view.state.has_ended() {
            sleep(pause).await;
            pause = longest_pause.min(pause + pause / 4);
            match list_deployments(cx, stack, Some(view.id))
                .await
                .map(|mut found| found.pop())
            {
                Ok(Some(newer)) => view = newer,
                Ok(None) => {
                    return Err(not_converged(
                        format!("the leader no longer knows the deployment of {stack}"),
                        "deploy again",
                    ));
                }
                Err(error) if !error.retryable => return Err(error),
                Err(error) if answered.elapsed() >= timeout.max(MIN_RECONNECT_TIME) => {
                    return Err(going_on_error(
                        stack,
                        &error.message,
                        "goes on once the cluster has a leader",
                    ));
                }
                Err(error) => {
                    display.progress.set_status(&error.message);
                    // A server may limit how often ssh logs in.
                    pause = RETRY_DELAY * if error.code == Code::Unreachable { 5 } else { 1 };
                    continue;
                }
            }
            answered = Instant::now();
            display.show(stack, &view);
        }
        view.error.take().map_or(Ok(view), Err)
    };
    interrupt::catch();
    tokio::select! {
        biased;
        () = interrupt::until_pressed() => Err(going_on_error(stack, "interrupted", "goes on")),
        result = polls => result,
    }
}

/// Prints each note and change once, and keeps one line of progress for each service.
struct Display {
    progress: Progress,
    is_quiet: bool,
    printed: BTreeSet<String>,
}

impl Display {
    fn show(&mut self, stack: &str, view: &DeploymentView) {
        let notes = view.notes.iter().map(|note| format!("note: {note}"));
        let warnings = view.warnings.iter().map(|warning| format!("warning: {warning}"));
        notes.chain(warnings).for_each(|line| self.print_once(line));

        // At a terminal, a service has only its line of progress until the deployment ends.
        let is_live = self.progress.is_at_terminal() && !view.state.has_ended();
        let describe = |change: &ObjectChange| format!("{} {} is {}", change.kind, change.name, change.action);
        let mut lines = Vec::new();
        if view.state == DeploymentState::Waiting {
            let cancel = format!("netctl stack cancel {}", Word(stack));
            lines.push(format!(
                "waiting for an earlier deployment of {stack}; to stop both: {cancel}"
            ));
        }
        // These come first, since a small window shows only the first lines.
        lines.extend(view.progress.values().cloned());

        for change in &view.changes {
            let name = &change.name;
            if change.kind != "service" || !is_live {
                if change.is_made && !self.is_quiet {
                    self.print_once(describe(change));
                }
            } else if !name.parse().is_ok_and(|name: Name| view.progress.contains_key(&name)) {
                let state = if change.is_made {
                    &change.action
                } else {
                    "waiting for its turn"
                };
                lines.push(format!("{name}: {state}"));
            }
        }
        self.progress.set_lines(&lines);
    }

    fn print_once(&mut self, line: String) {
        if !self.printed.contains(&line) {
            self.progress.note(&line);
            self.printed.insert(line);
        }
    }
}

/// `netctl stack watch`: follows the stack's latest deployment, or shows how that has ended.
pub(super) async fn watch(cx: &Context, stack: &str) -> CommandResult {
    let Some(latest) = list_deployments(cx, stack, None).await?.pop() else {
        let message = format!("the leader knows no deployment of {stack}");
        return Err(ApiError::new(Code::NotFound, message, "netctl stack ls"));
    };

    let view = follow(cx, stack, latest, MIN_RECONNECT_TIME).await?;
    let mut report = Report::new(cx, stack);
    report.add_deployment(&view);
    let state = if view.is_rollback { "rolled back" } else { "deployed" };
    report.print(
        cx,
        &format!("{state} ({}/{} healthy at its end)", view.healthy, view.wanted),
    )
}

/// Ends the stack's unfinished deployments, and returns them.
pub(super) async fn cancel_deployments(cx: &Context, stack: &str) -> Result<Vec<DeploymentView>, ApiError> {
    let path = format!("{}/cancel", path_of(stack));
    cx.client
        .post(&path, &serde_json::json!({}))
        .await
        .map_err(explain_old_leader)
}

/// `netctl stack cancel`.
pub(super) async fn cancel(cx: &Context, stack: &str) -> CommandResult {
    let cancelled = cancel_deployments(cx, stack).await?;
    // The last one has had the turn.
    if let Some(error) = cancelled.last().and_then(|view| view.error.as_ref()) {
        let hints = String::from_iter(error.hint.lines().map(|hint| format!("{hint}\n")));
        stderr(&format!("{}\n{hints}", error.message));
    }
    let sentence = match cancelled.len() {
        0 => format!("stack {stack} has no deployment under way"),
        _ => format!("stack {stack} is no longer being deployed"),
    };
    cx.out.print_result(&sentence, stack, &cancelled)
}
