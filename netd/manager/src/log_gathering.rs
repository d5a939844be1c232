//! Collects task logs from their nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster::rows::Facts;
use futures_util::future::join_all;
use model::{
    ApiError, Code, EndpointId, Name, NodeId,
    api::{LogLine, Logs, LogsRequest},
    stamps::STDERR_MARK,
};
use netd_rpc::{
    message::{NodeAnswer, NodeQuery},
    task_reports::LogFrom,
};

use crate::Manager;

/// Approximate size of one response, in bytes.
const PIECE: usize = 512 << 10;
/// Maximum tasks per request, including past ones on any node. Their positions must fit into the next request.
const MAX_TASKS: usize = 10_000;
/// How long a node has to answer.
const PATIENCE: Duration = Duration::from_secs(3);

impl Manager {
    /// Returns the next chunk of the logs of a service, or of one slot. A confined `reader` gets only its own.
    pub async fn logs(
        &self,
        service: &Name,
        slot: Option<u32>,
        ask: &LogsRequest,
        facts: &Facts,
        reader: Option<NodeId>,
    ) -> Result<Logs, ApiError> {
        let mut wanted: BTreeMap<NodeId, (String, BTreeSet<EndpointId>)> = BTreeMap::new();
        let mut count = 0;
        for t in self.tasks(service, facts) {
            if slot.is_none_or(|s| s == t.slot) {
                let of_node = wanted.entry(t.node).or_insert_with(|| (t.hostname, BTreeSet::new()));
                count += usize::from(of_node.1.insert(t.id));
            }
        }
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
        if count > MAX_TASKS {
            return Err(ApiError::new(
                Code::Invalid,
                format!("{service} has {count} logs: at most {MAX_TASKS} are read together"),
                format!("netctl task logs {service}.1"),
            ));
        }
        let each = PIECE / wanted.len().max(1);
        let asked = wanted.into_iter().map(|(node, (hostname, ids))| async move {
            let known = ask.after.get(&node);
            let from = |id: &EndpointId| match (known.and_then(|k| k.get(id)), ask.tail) {
                (Some(position), _) => LogFrom::At(*position),
                (None, Some(n)) => LogFrom::Tail(n),
                (None, None) => LogFrom::Start,
            };
            let question = NodeQuery::Logs {
                from: ids.iter().map(|id| (id.clone(), from(id))).collect(),
                since_ms: ask.since_ms,
                tail_before_ms: ask.tail_before_ms,
                max: each,
                follow: ask.follow,
            };
            let answer = match self.dispatcher.is_connected(node) {
                true => self
                    .dispatcher
                    .ask(node, question, PATIENCE)
                    .await
                    .map_err(|e| e.to_string()),
                false => Err("it is not connected".to_owned()),
            };
            (node, hostname, ids, answer)
        });
        let mut out = Logs {
            after: ask.after.clone(),
            problems: withheld,
            ..Logs::default()
        };
        for (node, hostname, ids, answer) in join_all(asked).await {
            let (parts, problems) = match answer {
                Ok(NodeAnswer::Logs { parts, problems }) => (parts, problems),
                Ok(NodeAnswer::Failed { why }) | Err(why) => {
                    out.problems.push(format!("{node} ({hostname}): {why}"));
                    continue;
                }
                Ok(_) => {
                    out.problems
                        .push(format!("{node} ({hostname}): it sent an unexpected answer"));
                    continue;
                }
            };
            let why = problems
                .into_iter()
                .map(|(id, why)| format!("{id} on {node} ({hostname}): {why}"));
            out.problems.extend(why);
            // A node has no word on other nodes' tasks.
            for (task, part) in parts.into_iter().filter(|(task, _)| ids.contains(task)) {
                out.more |= part.more;
                out.after.entry(node).or_default().insert(task.clone(), part.position);
                out.lines.extend(part.lines.into_iter().map(|mut line| LogLine {
                    task: task.clone(),
                    node,
                    hostname: hostname.clone(),
                    at_ms: line.at_ms,
                    stderr: line.text.ends_with(char::from(STDERR_MARK)) && line.text.pop().is_some(),
                    line: line.text,
                }));
            }
        }
        Ok(out)
    }
}
