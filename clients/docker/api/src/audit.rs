//! Records each request that changes something in netd's audit log.
//!
//! A background task delivers the lines, and retries while netd is down. A request never fails because of the log.

use std::{pin::pin, time::Duration};

use model::{Code, api::Done};
use netd_client::Client;
use netd_util::clock::unix_nanos;
use serde_json::{Value, json};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    access::Caller,
    http::{Request, Response, escape},
};

/// The number of lines that may wait for netd. Further ones appear only in this program's own log.
const QUEUE_CAPACITY: usize = 4096;
/// How long a response is held back until netd has confirmed its line.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// A change that takes longer gets a first line without a status.
const SLOW_CHANGE: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The parameters that a line keeps. Others can hold build arguments, URLs with passwords or a service's environment.
const LOGGED_PARAMETERS: [&str; 9] = [
    "name",
    "container",
    "fromImage",
    "repo",
    "tag",
    "signal",
    "force",
    "rollback",
    "path",
];

/// A line, and the channel that confirms its delivery.
type QueuedLine = (Value, oneshot::Sender<()>);

#[derive(Clone)]
pub(crate) struct AuditLog(mpsc::Sender<QueuedLine>);

impl AuditLog {
    pub(crate) fn start(netd: Client) -> AuditLog {
        let (queue, lines) = mpsc::channel(QUEUE_CAPACITY);
        netd_support::sync::spawn(deliver(netd, lines));
        AuditLog(queue)
    }

    /// Runs `handler`, and records the request if it is a change.
    pub(crate) async fn run_and_record<F>(
        &self,
        caller: &Caller,
        request: Request,
        handler: impl FnOnce(Request) -> F,
    ) -> Response
    where
        F: Future<Output = Response>,
    {
        if !is_change(&request) {
            return handler(request).await;
        }

        let mut line = build_line(caller, &request);
        // Logged first, because this program may be killed before the change ends.
        tracing::info!("a change begins: {line}");

        let mut change = pin!(handler(request));
        let response = match timeout(SLOW_CHANGE, &mut change).await {
            Ok(response) => response,
            Err(_) => tokio::join!(change, self.write(&line)).0,
        };

        line["status"] = json!(response.status);
        self.write(&line).await;
        response
    }

    async fn write(&self, line: &Value) {
        let (confirm, written) = oneshot::channel();
        // A full queue drops the sender, which leads to the warning below.
        let _ = self.0.try_send((line.clone(), confirm));
        if !matches!(timeout(WRITE_TIMEOUT, written).await, Ok(Ok(()))) {
            tracing::warn!("netd has not confirmed this line of the audit log: {line}");
        }
    }
}

async fn deliver(netd: Client, mut lines: mpsc::Receiver<QueuedLine>) {
    while let Some((line, confirm)) = lines.recv().await {
        let result = loop {
            match netd.post::<Done>("/v1/audit", &line).await {
                Err(e) if matches!(e.code, Code::Unreachable | Code::Unavailable) => sleep(RETRY_DELAY).await,
                result => break result,
            }
        };
        match result {
            // The request may have stopped waiting.
            Ok(Done {}) => _ = confirm.send(()),
            Err(e) => tracing::error!("netd refused a line of the audit log: {}", e.message),
        }
    }
}

fn is_change(request: &Request) -> bool {
    let segments = request.segments();
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    match (request.method.as_str(), &segments[..]) {
        // A WebSocket writes to the container's standard input.
        ("GET", ["containers", .., "attach", "ws"]) => true,
        ("GET" | "HEAD", _) | ("POST", ["containers" | "exec", _, "wait" | "resize"]) => false,
        _ => true,
    }
}

fn build_line(caller: &Caller, request: &Request) -> Value {
    let now = unix_nanos();
    let mut line = json!(caller);
    line["time"] = json!(netd_swarm::time::format_nanos(now));
    line["method"] = json!(format!("{:.16}", request.method));
    line["path"] = json!(format!("{:.512}", redacted_target(request)));
    line
}

/// Returns the request's path with only the [`LOGGED_PARAMETERS`] of its query.
fn redacted_target(request: &Request) -> String {
    let mut target = format!("/{}", request.segments().join("/"));
    let kept = LOGGED_PARAMETERS
        .iter()
        .filter_map(|key| Some((key, request.query.get(key)?)));
    for (index, (key, value)) in kept.enumerate() {
        target.extend([if index == 0 { "?" } else { "&" }, key, "=", &escape(value)]);
    }
    target
}
