//! Serves `GET /services/ID/logs` and `GET /tasks/ID/logs`.
//!
//! netd keeps one log for each *slot* (replica) on a node, which all *runs* of that slot share. Docker's clients see
//! each run as a task of its own, so each line is attributed to a run by its time. The [`Reader`] fetches lines in
//! batches, only as fast as the client takes them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use model::{
    Name,
    api::{ClusterView, LogLine, Logs, LogsRequest, ServiceInfo},
};
use netd_swarm::{Error, Result, task::Task, time};
use netd_util::clock::unix_ms;
use tokio::time::sleep;

use crate::{
    api::Api,
    http::{Answer, Request, Response},
    mirror::{Cluster, Kind},
};

/// Pause between two reads of a followed log.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of requests for the tails of former runs that are in flight at once.
const MAX_CONCURRENT_TAILS: usize = 8;
const NANOS_PER_MS: u64 = 1_000_000;
/// From API 1.42 on, a log has a content type.
const FIRST_MINOR_WITH_CONTENT_TYPE: u32 = 42;

// The first byte of a frame. At an `ERROR` frame, the client stops and shows its text.
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;

pub(crate) async fn of_service(api: &Api, request: Request, reference: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let info = cluster.docker_tasks().service(reference)?;
    let mut reader = Reader::new(api, &request, info)?;
    let settings = api.netd.get::<ClusterView>("/v1/cluster").await?.settings;
    reader.history_limit = settings.task_history_limit;
    reader.read_former_tails(&cluster, info).await;
    reader.respond(request.minor()).await
}

pub(crate) async fn of_task(api: &Api, request: Request, reference: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let task = cluster.docker_tasks().find(reference)?;

    let mut reader = Reader::new(api, &request, task.service)?;
    reader.path = format!("/v1/tasks/{}.{}/logs", task.service.name, task.slot);
    reader.format.tty = task.spec().run().tty;
    reader.run = task.run().map(|run| run.id.clone());
    reader.next.since_ms = reader.next.since_ms.max(task.run().map(|run| run.created_ms));
    if task.status.state.is_end() {
        reader.next.follow = false;
        reader.local_tail = reader.next.tail.take();
    }
    reader.respond(request.minor()).await
}

/// The client's choice of streams and prefixes.
struct Format {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    tty: bool,
}

impl Format {
    /// Encodes a line as a frame. Returns `None` if the client has not asked for its stream.
    fn line(&self, task: &Task<'_>, line: &LogLine) -> Option<Vec<u8>> {
        let is_wanted = if line.stderr { self.stderr } else { self.stdout };
        if !is_wanted {
            return None;
        }

        let mut text = String::new();
        if self.timestamps {
            text.push_str(&time::format(line.at_ms.unwrap_or(0)));
            text.push(' ');
        }
        if self.details {
            text.push_str(&format_details(task));
            text.push(' ');
        }
        text.push_str(&line.line);
        text.push_str(if self.tty { "\r\n" } else { "\n" });

        Some(self.frame(if line.stderr { STDERR } else { STDOUT }, &text))
    }

    /// Prepends the header of Docker's multiplexed stream. The log of a task with a terminal has no headers.
    fn frame(&self, stream: u8, text: &str) -> Vec<u8> {
        if self.tty {
            return text.into();
        }
        let length = u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes();
        [&[stream, 0, 0, 0], &length, text.as_bytes()].concat()
    }

    fn error(&self, reason: &str) -> Vec<u8> {
        self.frame(ERROR, &format!("the log is incomplete: {reason}\n"))
    }
}

/// Formats a task's log attributes and ids as `KEY=VALUE,...`.
fn format_details(task: &Task<'_>) -> String {
    let task_id = task.id();
    let mut attributes = BTreeMap::new();
    for (key, value) in task.run().into_iter().flat_map(|run| &run.log_attributes) {
        attributes.insert(key.as_str(), value.as_str());
    }
    attributes.insert("com.docker.swarm.node.id", task.node_id());
    attributes.insert("com.docker.swarm.service.id", &task.service.meta.id);
    attributes.insert("com.docker.swarm.task.id", &task_id);

    let pairs = attributes
        .iter()
        .map(|(key, value)| format!("{}={}", url_encode(key), url_encode(value)));
    Vec::from_iter(pairs).join(",")
}

fn url_encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

/// A request for the last lines of a run that another run has followed.
struct TailRequest {
    run_id: String,
    path: String,
    body: LogsRequest,
}

impl TailRequest {
    async fn fetch_lines(mut self, netd: &netd_client::Client) -> Result<Vec<LogLine>> {
        let mut lines = Vec::new();
        loop {
            let logs: Logs = netd.post(&self.path, &self.body).await?;
            lines.extend(logs.lines);
            if !logs.more {
                return Ok(lines);
            }
            self.body.after = logs.after;
        }
    }
}

/// The state of one client's log stream.
struct Reader {
    api: Api,
    path: String,
    service: Name,
    service_id: String,
    /// If set, only the lines of the run with this id are shown.
    run: Option<String>,
    format: Format,
    /// The next request to netd, which holds the position in the logs.
    next: LogsRequest,
    /// A `tail` that is applied here. netd cannot apply it to an ended run, whose lines need not be the last of
    /// the log.
    local_tail: Option<u64>,
    /// The ids of the runs whose tails were fetched separately. Their lines are skipped in the slot's log.
    former_runs: BTreeSet<String>,
    /// The most runs that a node remembers for each slot.
    history_limit: u64,
    /// Frames that have yet to be sent to the client.
    frames: VecDeque<Vec<u8>>,
    /// Whether netd has further lines already.
    more: bool,
}

impl Reader {
    fn new(api: &Api, request: &Request, info: &ServiceInfo) -> Result<Reader> {
        let query = &request.query;
        let format = Format {
            stdout: query.flag("stdout"),
            stderr: query.flag("stderr"),
            timestamps: query.flag("timestamps"),
            details: query.flag("details"),
            tty: info.service.spec.run().tty,
        };
        if !format.stdout && !format.stderr {
            return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
        }

        let since = query.get("since").filter(|text| !text.is_empty()).map(time::parse);
        let next = LogsRequest {
            tail: parse_tail(query.text("tail"))?,
            since_ms: since.transpose()?.map(|nanos| nanos.div_ceil(NANOS_PER_MS)),
            follow: query.flag("follow"),
            ..LogsRequest::default()
        };

        Ok(Reader {
            api: api.clone(),
            path: format!("/v1/services/{}/logs", info.name),
            service: info.name.clone(),
            service_id: info.meta.id.clone(),
            run: None,
            format,
            next,
            local_tail: None,
            former_runs: BTreeSet::new(),
            history_limit: u64::MAX,
            frames: VecDeque::new(),
            more: true,
        })
    }

    /// Queues the tail of each run that is not the newest of its slot.
    ///
    /// In Swarm `tail` applies to each task, whereas netd applies it to a slot's whole log.
    async fn read_former_tails(&mut self, cluster: &Cluster, info: &ServiceInfo) {
        let netd = self.api.netd.clone();
        let responses = stream::iter(self.former_tail_requests(cluster, info)).map(move |request| {
            let netd = netd.clone();
            async move { (request.run_id.clone(), request.fetch_lines(&netd).await) }
        });
        let responses: Vec<_> = responses.buffered(MAX_CONCURRENT_TAILS).collect().await;

        let mut frames = Vec::new();
        for (run_id, response) in responses {
            // If a request fails, the run shows whatever the slot's tail has of it.
            let Ok(lines) = response else {
                continue;
            };
            for line in &lines {
                if let Some(task) = cluster.docker_tasks().writer(info, line)
                    && task.id() == run_id
                    && let Some(frame) = self.format.line(&task, line)
                {
                    frames.push((line.at_ms, frame));
                }
            }
            self.former_runs.insert(run_id);
        }

        frames.sort_by_key(|(at_ms, _)| *at_ms);
        self.frames.extend(frames.into_iter().map(|(_, frame)| frame));
    }

    fn former_tail_requests(&self, cluster: &Cluster, info: &ServiceInfo) -> Vec<TailRequest> {
        let Some(tail @ 1..) = self.next.tail else {
            return Vec::new();
        };

        let mut requests = Vec::new();
        for history in cluster
            .tasks
            .values()
            .filter(|history| history.service_id == info.meta.id)
        {
            // The runs are listed newest first.
            let runs: Vec<_> = history.runs.iter().filter_map(|status| status.run.as_deref()).collect();
            for (successor, run) in runs.iter().zip(runs.iter().skip(1)) {
                requests.push(TailRequest {
                    run_id: run.id.clone(),
                    path: format!("/v1/tasks/{}/logs", history.id),
                    body: LogsRequest {
                        tail: Some(tail),
                        since_ms: self.next.since_ms.max(Some(run.created_ms)),
                        tail_before_ms: Some(successor.created_ms + 1),
                        ..LogsRequest::default()
                    },
                });
            }
        }
        requests
    }

    fn should_show(&self, cluster: &Cluster, task: &Task<'_>, line: &LogLine) -> bool {
        let id = task.id();
        let is_selected = self.run.as_ref().is_none_or(|run| *run == id);
        is_selected && !self.former_runs.contains(&*id) && !self.is_from_forgotten_run(cluster, task, line)
    }

    /// Whether the line was written by a run that the history limit has dropped.
    ///
    /// Such a line is still in the slot's log, and is attributed to a run that began after it. A run can only have been
    /// dropped if the slot's history has reached the limit.
    fn is_from_forgotten_run(&self, cluster: &Cluster, task: &Task<'_>, line: &LogLine) -> bool {
        let predates_task = task
            .run()
            .zip(line.at_ms)
            .is_some_and(|(run, at_ms)| at_ms <= run.created_ms);
        if !predates_task {
            return false;
        }
        // The key of a history is its slot's id, followed by its node.
        let history = cluster.tasks.get(&format!("{}{}", line.task, line.node));
        history.is_some_and(|history| history.runs.len() as u64 >= self.history_limit)
    }

    async fn respond(mut self, minor: u32) -> Answer {
        let content_type = if minor < FIRST_MINOR_WITH_CONTENT_TYPE {
            ""
        } else if self.format.tty {
            "application/vnd.docker.raw-stream"
        } else {
            "application/vnd.docker.multiplexed-stream"
        };

        // The first batch is fetched here, while a failure can still become the response's status.
        self.fetch_lines().await?;
        let chunks = stream::unfold(self, Reader::next_chunk).map(io::Result::Ok);
        Ok(Response::stream(content_type, chunks))
    }

    async fn next_chunk(mut self) -> Option<(Bytes, Reader)> {
        // A local tail is only known at the end of the log.
        while self.frames.is_empty() || (self.more && self.local_tail.is_some()) {
            let has_more = std::mem::take(&mut self.more);
            if !has_more {
                if !self.next.follow {
                    return None;
                }
                sleep(POLL_INTERVAL).await;
            }

            match self.fetch_lines().await {
                Ok(()) => {}
                // The service or task has been removed, which ends its log.
                Err(error) if error.status == 404 => return None,
                // The position stays valid over a restart of netd or an election, so the next poll can go on.
                Err(error) if self.next.follow && error.cause.as_ref().is_some_and(|cause| cause.retryable) => {}
                Err(error) => {
                    self.frames.push_back(self.format.error(&error.message));
                    self.next.follow = false;
                }
            }
        }
        let chunk = Vec::from(std::mem::take(&mut self.frames)).concat();
        Some((chunk.into(), self))
    }

    /// Fetches one batch of lines, queues their frames, and advances the position.
    async fn fetch_lines(&mut self) -> Result<()> {
        let requested_ms = unix_ms();
        let mut logs: Logs = self.api.netd.post(&self.path, &self.next).await?;
        // The run that wrote a line may be newer than the mirror.
        let kinds: &[Kind] = if logs.lines.is_empty() { &[] } else { &[Kind::Tasks] };
        let cluster = self.api.mirror.sync(kinds).await;
        let info = cluster
            .services
            .get(self.service.as_str())
            .filter(|info| info.meta.id == self.service_id);
        let info = info.ok_or_else(|| Error::not_found("service", &self.service_id))?;

        logs.lines.sort_by_key(|line| line.at_ms);
        self.queue_lines(&cluster, info, &logs.lines);
        self.finish_batch(logs, requested_ms);
        Ok(())
    }

    /// Queues a frame for each line that the client should see. With a local tail, only the last ones stay.
    fn queue_lines(&mut self, cluster: &Cluster, info: &ServiceInfo, lines: &[LogLine]) {
        for line in lines {
            if let Some(task) = cluster.docker_tasks().writer(info, line)
                && self.should_show(cluster, &task, line)
            {
                self.frames.extend(self.format.line(&task, line));
            }
            if self.local_tail.is_some_and(|tail| self.frames.len() as u64 > tail) {
                self.frames.pop_front();
            }
        }
    }

    /// Moves the position past a batch that was requested at `requested_ms`. After the last one, queues its problems.
    fn finish_batch(&mut self, mut logs: Logs, requested_ms: u64) {
        // A task that has not started has no log.
        logs.ignore_tasks_without_log();
        if self.next.tail.is_some() && !logs.more && !logs.problems.is_empty() {
            // A node that has not answered has no position yet, and `tail` is dropped below. Without this bound, it
            // would send its whole log when it returns.
            self.next.since_ms = self.next.since_ms.max(Some(requested_ms));
        }

        if !logs.more {
            // Tasks that start later show all their lines.
            self.next.tail = None;
        }
        self.next.after = logs.after;
        self.more = logs.more;

        let is_last_batch = !self.more && !self.next.follow;
        if is_last_batch && !logs.problems.is_empty() {
            self.frames.push_back(self.format.error(&logs.problems.join("; ")));
        }
    }
}

/// Parses the parameter `tail`. `None` means all lines, which a negative number also asks for.
fn parse_tail(text: &str) -> Result<Option<u64>> {
    match (text, text.parse::<i64>()) {
        ("" | "all", _) => Ok(None),
        (_, Ok(count)) => Ok(count.try_into().ok()),
        _ => Err(Error::invalid(format!("tail is a number or \"all\", not {text:?}"))),
    }
}
