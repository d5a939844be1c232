//! The logs of services and tasks, read from netd a piece at a time as the client takes them.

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
const POLL: Duration = Duration::from_millis(200);
/// Requests for the tails of former tasks that are in flight at once.
const TAILS_AT_ONCE: usize = 8;
const NANOS_PER_MS: u64 = 1_000_000;
/// The first byte of a frame. The client ends with the text of an `ERROR`.
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;

pub(crate) async fn of_service(api: &Api, request: Request, term: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let info = cluster.docker_tasks().service(term)?;
    let mut reader = Reader::new(api, &request, info)?;
    let settings = api.netd.get::<ClusterView>("/v1/cluster").await?.settings;
    reader.history_limit = settings.task_history_limit;
    reader.read_former_tails(&cluster, info).await;
    reader.respond(request.minor()).await
}

pub(crate) async fn of_task(api: &Api, request: Request, term: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let task = cluster.docker_tasks().find(term)?;
    let mut reader = Reader::new(api, &request, task.service)?;
    reader.path = format!("/v1/tasks/{}.{}/logs", task.service.name, task.slot);
    reader.format.tty = task.spec().run().tty;
    reader.run = task.run().map(|run| run.id.clone());
    reader.next.since_ms = reader.next.since_ms.max(task.run().map(|run| run.created_ms));
    if task.status.state.is_end() {
        reader.next.follow = false;
        reader.own_tail = reader.next.tail.take();
    }
    reader.respond(request.minor()).await
}

struct Format {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    tty: bool,
}

impl Format {
    fn line(&self, task: &Task<'_>, line: &LogLine) -> Option<Vec<u8>> {
        let (wanted, stream) = if line.stderr {
            (self.stderr, STDERR)
        } else {
            (self.stdout, STDOUT)
        };
        let nanos = line.at_ms.unwrap_or(0).saturating_mul(NANOS_PER_MS);
        let time = self.timestamps.then(|| time::format_nanos(nanos) + " ");
        let details = self.details.then(|| {
            let (node, service, id) = (task.node_id(), task.service.meta.id.as_str(), task.id());
            let own = task.run().into_iter().flat_map(|run| &run.log_attributes);
            let mut all: BTreeMap<&str, &str> = own.map(|(key, value)| (key.as_str(), value.as_str())).collect();
            all.insert("com.docker.swarm.node.id", node);
            all.insert("com.docker.swarm.service.id", service);
            all.insert("com.docker.swarm.task.id", &id);
            let escape = |text: &str| String::from_iter(form_urlencoded::byte_serialize(text.as_bytes()));
            let pairs = all
                .iter()
                .map(|(key, value)| format!("{}={}", escape(key), escape(value)));
            Vec::from_iter(pairs).join(",") + " "
        });
        let end = if self.tty { "\r\n" } else { "\n" };
        let text = format!(
            "{}{}{}{end}",
            time.unwrap_or_default(),
            details.unwrap_or_default(),
            line.line
        );
        wanted.then(|| self.frame(stream, &text))
    }

    fn frame(&self, stream: u8, text: &str) -> Vec<u8> {
        let length = u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes();
        let head = [stream, 0, 0, 0].into_iter().chain(length).filter(|_| !self.tty);
        head.chain(text.bytes()).collect()
    }

    fn error(&self, why: &str) -> Vec<u8> {
        self.frame(ERROR, &format!("the log is incomplete: {why}\n"))
    }
}

struct Reader {
    api: Api,
    path: String,
    service: Name,
    service_id: String,
    /// Only the lines of this run.
    run: Option<String>,
    format: Format,
    next: LogsRequest,
    /// The last lines of an ended run need not be the last of its log, so netd cannot select them.
    own_tail: Option<u64>,
    /// The slot's tail does not count for the runs that precede another, which have their own. By their ids.
    former: BTreeSet<String>,
    /// A slot with this many runs has forgotten older ones, and their lines with them.
    history_limit: u64,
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
            own_tail: None,
            former: BTreeSet::new(),
            history_limit: u64::MAX,
            frames: VecDeque::new(),
            more: true,
        })
    }

    /// `tail` counts for each task, but all runs of a slot on a node share one log.
    async fn read_former_tails(&mut self, cluster: &Cluster, info: &ServiceInfo) {
        let Some(tail) = self.next.tail.filter(|tail| *tail > 0) else {
            return;
        };
        let mut asks = Vec::new();
        for history in cluster.tasks.values().filter(|h| h.service_id == info.meta.id) {
            let runs: Vec<_> = history.runs.iter().filter_map(|status| status.run.as_deref()).collect();
            for (next, run) in runs.iter().zip(runs.iter().skip(1)) {
                let ask = LogsRequest {
                    tail: Some(tail),
                    since_ms: self.next.since_ms.max(Some(run.created_ms)),
                    tail_before_ms: Some(next.created_ms + 1),
                    ..LogsRequest::default()
                };
                asks.push((run.id.clone(), format!("/v1/tasks/{}/logs", history.id), ask));
            }
        }
        let netd = self.api.netd.clone();
        let answers = stream::iter(asks).map(move |(run, path, ask)| {
            let netd = netd.clone();
            async move { (run, netd.post::<Logs>(&path, &ask).await) }
        });
        let answers: Vec<_> = answers.buffered(TAILS_AT_ONCE).collect().await;
        let mut frames = Vec::new();
        // If a request fails, the slot's tail stands for that run.
        for (run, logs) in answers.into_iter().filter_map(|(run, logs)| Some((run, logs.ok()?))) {
            for line in &logs.lines {
                let task = cluster
                    .docker_tasks()
                    .writer(info, line)
                    .filter(|task| task.id() == run);
                frames.extend(task.and_then(|task| Some((line.at_ms, self.format.line(&task, line)?))));
            }
            self.former.insert(run);
        }
        frames.sort_by_key(|(at_ms, _)| *at_ms);
        self.frames.extend(frames.into_iter().map(|(_, frame)| frame));
    }

    fn shows(&self, cluster: &Cluster, task: &Task<'_>, line: &LogLine) -> bool {
        let is_older = task.run().zip(line.at_ms).is_some_and(|(run, at)| at <= run.created_ms);
        let is_full = || {
            let history = cluster.tasks.get(&format!("{}{}", line.task, line.node));
            history.is_some_and(|history| history.runs.len() as u64 >= self.history_limit)
        };
        let id = task.id();
        self.run.as_ref().is_none_or(|run| *run == id) && !self.former.contains(&*id) && !(is_older && is_full())
    }

    async fn respond(mut self, minor: u32) -> Answer {
        let content_type = match self.format.tty {
            _ if minor < 42 => "",
            true => "application/vnd.docker.raw-stream",
            false => "application/vnd.docker.multiplexed-stream",
        };
        self.read().await?;
        let chunks = stream::unfold(self, Reader::next_chunk).map(io::Result::Ok);
        Ok(Response::stream(content_type, chunks))
    }

    async fn next_chunk(mut self) -> Option<(Bytes, Reader)> {
        while self.frames.is_empty() || (self.more && self.own_tail.is_some()) {
            match (std::mem::take(&mut self.more), self.next.follow) {
                (true, _) => {}
                (false, true) => sleep(POLL).await,
                (false, false) => return None,
            }
            match self.read().await {
                Ok(()) => {}
                Err(error) if error.status == 404 => return None,
                // The position outlasts a restart of netd and an election.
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

    async fn read(&mut self) -> Result<()> {
        let asked_ms = unix_ms();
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
        for line in &logs.lines {
            let task = cluster.docker_tasks().writer(info, line);
            let task = task.filter(|task| self.shows(&cluster, task, line));
            self.frames.extend(task.and_then(|task| self.format.line(&task, line)));
            if self.own_tail.is_some_and(|tail| self.frames.len() as u64 > tail) {
                self.frames.pop_front();
            }
        }
        // A task that has not started has no log.
        logs.ignore_tasks_without_log();
        if self.next.tail.is_some() && !logs.problems.is_empty() {
            // A silent node would send its whole log when it returns.
            self.next.since_ms = self.next.since_ms.max(Some(asked_ms));
        }
        // Tasks that start later show all their lines.
        self.next.tail.take_if(|_| !logs.more);
        (self.next.after, self.more) = (logs.after, logs.more);
        if !(self.more || self.next.follow || logs.problems.is_empty()) {
            self.frames.push_back(self.format.error(&logs.problems.join("; ")));
        }
        Ok(())
    }
}

/// A negative number means all lines too.
fn parse_tail(text: &str) -> Result<Option<u64>> {
    match (text, text.parse::<i64>()) {
        ("" | "all", _) => Ok(None),
        (_, Ok(count)) => Ok(count.try_into().ok()),
        _ => Err(Error::invalid(format!("tail is a number or \"all\", not {text:?}"))),
    }
}
