//! Collects the output of a service's tasks from the nodes that run or ran them.
//!
//! The client reads in chunks. Each response carries the position reached in every log, which the client sends back
//! with its next request. A node that fails to answer is listed as a problem, and does not fail the request.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use model::{
    ApiError, Code, EndpointId, Name, NodeId,
    api::{LogLine, Logs, LogsRequest},
    limits::MAX_LOGGED_TASKS,
    stamps::STDERR_MARK,
};
use netd_gossip::facts::Facts;
use netd_rpc::{
    message::{NodeAnswer, NodeQuery},
    task_reports::LogFrom,
};

use crate::{
    Manager,
    node_queries::{QueryError, fail_if_reported},
};

/// Approximate size of one response, in bytes.
const RESPONSE_SIZE: usize = 512 << 10;
/// How long a node has to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The tasks whose logs one node is asked for.
struct LogSource {
    node: NodeId,
    hostname: String,
    tasks: BTreeSet<EndpointId>,
}

impl Manager {
    /// Returns the next chunk of the logs of a service, or of one of its replicas (`slot`).
    ///
    /// `reader` is the node through which the request came. A confined (untrusted) worker gets only its own tasks'
    /// logs.
    pub async fn logs(
        &self,
        service: &Name,
        slot: Option<u32>,
        request: &LogsRequest,
        facts: &Facts,
        reader: Option<NodeId>,
    ) -> Result<Logs, ApiError> {
        let mut wanted = BTreeMap::new();
        for task in self.tasks(service, facts) {
            if slot.is_none_or(|slot| slot == task.slot) {
                let source = wanted.entry(task.node).or_insert_with(|| LogSource {
                    node: task.node,
                    hostname: task.hostname,
                    tasks: BTreeSet::new(),
                });
                source.tasks.insert(task.id);
            }
        }
        let count: usize = wanted.values().map(|source| source.tasks.len()).sum();

        let mut withheld = Vec::new();
        if let Some(reader) = reader
            && wanted.keys().any(|node| *node != reader)
            && let Err(refusal) = self.refuse_confined(reader, "read the output of tasks on other nodes")
        {
            wanted.retain(|node, _| *node == reader);
            if wanted.is_empty() {
                return Err(refusal);
            }
            withheld.push(refusal.message);
        }
        if count > MAX_LOGGED_TASKS {
            return Err(ApiError::new(
                Code::Invalid,
                format!("{service} has {count} logs: at most {MAX_LOGGED_TASKS} are read together"),
                format!("netctl task logs {service}.1"),
            ));
        }

        let bytes_per_node = RESPONSE_SIZE / wanted.len().max(1);
        let queries = wanted.into_values().map(|source| async move {
            let answer = self
                .query_logs(source.node, &source.tasks, request, bytes_per_node)
                .await;
            (source, answer)
        });

        let mut logs = Logs {
            after: request.after.clone(),
            problems: withheld,
            ..Logs::default()
        };
        for (source, answer) in join_all(queries).await {
            merge_answer(&mut logs, source, answer);
        }
        Ok(logs)
    }

    /// Asks one node for about `max` bytes of the logs of `tasks`.
    async fn query_logs(
        &self,
        node: NodeId,
        tasks: &BTreeSet<EndpointId>,
        request: &LogsRequest,
        max: usize,
    ) -> Result<NodeAnswer, QueryError> {
        if !self.dispatcher.is_connected(node) {
            return Err(QueryError::NotConnected);
        }

        let positions = request.after.get(&node);
        let start_of = |id: &EndpointId| match (positions.and_then(|positions| positions.get(id)), request.tail) {
            (Some(position), _) => LogFrom::At(*position),
            (None, Some(lines)) => LogFrom::Tail(lines),
            (None, None) => LogFrom::Start,
        };
        let query = NodeQuery::Logs {
            from: tasks.iter().map(|id| (id.clone(), start_of(id))).collect(),
            since_ms: request.since_ms,
            tail_before_ms: request.tail_before_ms,
            max,
            follow: request.follow,
        };
        fail_if_reported(self.dispatcher.ask(node, query, QUERY_TIMEOUT).await)
    }
}

/// Adds one node's lines, positions and problems to `logs`.
fn merge_answer(logs: &mut Logs, source: LogSource, answer: Result<NodeAnswer, QueryError>) {
    let LogSource { node, hostname, tasks } = source;
    let Ok(NodeAnswer::Logs {
        parts,
        problems,
        without_log,
    }) = answer
    else {
        let why = match answer {
            Err(why) => why.to_string(),
            Ok(_) => "it sent an unexpected answer".to_owned(),
        };
        logs.problems.push(format!("{node} ({hostname}): {why}"));
        return;
    };

    for (id, why) in problems {
        let problem = format!("{id} on {node} ({hostname}): {why}");
        if without_log.contains(&id) {
            logs.without_log.push(problem.clone());
        }
        logs.problems.push(problem);
    }

    // Ignore logs that this node was not asked for, so that it cannot forge the output of other nodes' tasks.
    for (task, part) in parts.into_iter().filter(|(task, _)| tasks.contains(task)) {
        logs.more |= part.more;
        logs.after.entry(node).or_default().insert(task.clone(), part.position);
        for mut line in part.lines {
            // One log holds both output streams. A final byte marks the lines of standard error.
            let stderr = line.text.ends_with(char::from(STDERR_MARK));
            if stderr {
                line.text.pop();
            }
            logs.lines.push(LogLine {
                task: task.clone(),
                node,
                hostname: hostname.clone(),
                at_ms: line.at_ms,
                stderr,
                line: line.text,
            });
        }
    }
}
