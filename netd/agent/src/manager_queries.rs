//! Answers managers' queries about this node: ports, routes, logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
};

use ipnet::IpNet;
use model::EndpointId;
use netd_config::Config;
use netd_rpc::{
    message::{NodeAnswer, NodeQuery},
    task_reports::LogFrom,
};
use tokio::sync::oneshot;

use crate::{
    ManagerQueries, address, host, task_check,
    task_logs::{self, ReadLimits},
    task_tracker::TaskTracker,
};

/// Answers requests from managers.
pub(crate) async fn answer<F: Future<Output = Result<SocketAddr, String>>>(
    config: &Config,
    tasks: &TaskTracker,
    mut queries: ManagerQueries,
    manager_address: impl Fn() -> F,
) {
    while let Some((query, reply)) = queries.recv().await {
        if query == NodeQuery::ManagerAddress {
            let answer = match manager_address().await {
                Ok(addr) => NodeAnswer::Address { addr },
                Err(why) => NodeAnswer::Failed { why },
            };
            let _ = reply.send(answer);
            continue;
        }
        if let NodeQuery::Logs {
            from,
            since_ms,
            max,
            follow,
        } = query
        {
            let limits = ReadLimits { since_ms, max, follow };
            // Reading logs may be slow and must not block the next request.
            tokio::spawn(read_logs(tasks.log_paths(from), limits, reply));
            continue;
        }
        if let NodeQuery::CanRun(task) = query {
            tokio::spawn(task_check::answer(config.clone(), task, reply));
            continue;
        }
        let found = tokio::task::spawn_blocking(move || match query {
            NodeQuery::PortFree(port) => address::check_publishable(&port),
            NodeQuery::PortsInUse => address::auto_ports_in_use(),
            NodeQuery::HostRoutes => routes_answer(host::routed_subnets()),
            NodeQuery::ManagerAddress | NodeQuery::CanRun(_) | NodeQuery::Logs { .. } => NodeAnswer::Failed {
                why: "another handler answers this query".into(),
            },
        });
        let _ = reply.send(
            found
                .await
                .unwrap_or_else(|e| NodeAnswer::Failed { why: e.to_string() }),
        );
    }
}

async fn read_logs(
    wanted: Vec<(EndpointId, LogFrom, Option<PathBuf>)>,
    limits: ReadLimits,
    reply: oneshot::Sender<NodeAnswer>,
) {
    let each = ReadLimits {
        max: limits.max / wanted.len().max(1),
        ..limits
    };
    let read = tokio::task::spawn_blocking(move || {
        let mut parts = BTreeMap::new();
        let mut problems = BTreeMap::new();
        for (id, from, path) in wanted {
            let part = match path {
                Some(path) => task_logs::read(&path, from, each).map_err(|e| format!("{}: {e}", path.display())),
                None => Err("its runner has not reported a log file".to_owned()),
            };
            match part {
                Ok(part) => drop(parts.insert(id, part)),
                Err(why) => drop(problems.insert(id, why)),
            }
        }
        NodeAnswer::Logs { parts, problems }
    });
    let _ = reply.send(read.await.unwrap_or_else(|e| NodeAnswer::Failed { why: e.to_string() }));
}

/// Wraps subnets in a `NodeAnswer`.
pub(crate) fn routes_answer(routes: Result<BTreeSet<IpNet>, impl std::fmt::Display>) -> NodeAnswer {
    match routes {
        Ok(r) => NodeAnswer::Routes {
            subnets: r.into_iter().collect(),
        },
        Err(e) => NodeAnswer::Failed { why: e.to_string() },
    }
}
