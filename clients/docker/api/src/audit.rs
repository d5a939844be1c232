//! Sends a line for each change to netd's audit log.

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

/// Lines that wait for netd. Further ones are only in this program's log.
const QUEUE: usize = 4096;
/// An answer waits so long for its line.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// A change that takes longer gets a first line without a status.
const SLOW_CHANGE: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The parameters that a line keeps. Others can hold build arguments, URLs with passwords or a service's environment.
const PARAMETERS: [&str; 9] = [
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

type QueuedLine = (Value, oneshot::Sender<()>);

#[derive(Clone)]
pub(crate) struct AuditLog(mpsc::Sender<QueuedLine>);

impl AuditLog {
    pub(crate) fn start(netd: Client) -> AuditLog {
        let (queue, lines) = mpsc::channel(QUEUE);
        tokio::spawn(deliver(netd, lines));
        AuditLog(queue)
    }

    /// Runs `handler`, and records the request if it is a change.
    pub(crate) async fn around<F>(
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
        let mut line = line_of(caller, &request);
        // This program may end before the change does.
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
        let (done, written) = oneshot::channel();
        let _ = self.0.try_send((line.clone(), done));
        if !matches!(timeout(WRITE_TIMEOUT, written).await, Ok(Ok(()))) {
            tracing::warn!("netd has not confirmed this line of the audit log: {line}");
        }
    }
}

async fn deliver(netd: Client, mut lines: mpsc::Receiver<QueuedLine>) {
    while let Some((line, done)) = lines.recv().await {
        let result = loop {
            match netd.post::<Done>("/v1/audit", &line).await {
                Err(e) if matches!(e.code, Code::Unreachable | Code::Unavailable) => sleep(RETRY_DELAY).await,
                result => break result,
            }
        };
        match result {
            Ok(Done {}) => done.send(()).unwrap_or_default(),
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

fn line_of(caller: &Caller, request: &Request) -> Value {
    let now = unix_nanos();
    let mut line = json!(caller);
    line["time"] = json!(netd_swarm::time::format_nanos(now));
    line["method"] = json!(format!("{:.16}", request.method));
    line["path"] = json!(format!("{:.512}", redacted_target(request)));
    line
}

fn redacted_target(request: &Request) -> String {
    let mut target = format!("/{}", request.segments().join("/"));
    let kept = PARAMETERS.iter().filter_map(|key| Some((key, request.query.get(key)?)));
    for (index, (key, value)) in kept.enumerate() {
        target.extend([if index == 0 { "?" } else { "&" }, key, "=", &escape(value)]);
    }
    target
}
