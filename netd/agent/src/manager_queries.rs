//! Answers managers' queries about this node: ports, routes, logs.
//!
//! The queries arrive on the node's stream to a manager. For example, the leader asks every node whether a port
//! is free before it publishes one.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::Path,
};

use cluster::outside_peers::SubnetPools;
use model::{EndpointId, problem::Explain};
use netd_config::Config;
use netd_rpc::{
    message::{NodeAnswer, NodeQuery},
    task_reports::LogPart,
};
use tokio::sync::oneshot;

use crate::{
    ManagerQueries,
    endpoints::LocalEndpoints,
    floating, host, host_peers,
    local_view::LocalView,
    port_register::PortRegister,
    task_check,
    task_logs::{self, LogSource, ReadLimits},
    task_tracker::TaskTracker,
};

/// Answers queries until their channel closes. `manager_address` answers [`NodeQuery::ManagerAddress`].
pub(crate) async fn answer<F: Future<Output = Result<SocketAddr, impl std::fmt::Display>>>(
    config: &Config,
    view: &LocalView,
    tasks: &TaskTracker,
    endpoints: &LocalEndpoints,
    mut queries: ManagerQueries,
    manager_address: impl Fn() -> F,
) {
    while let Some((query, reply)) = queries.recv().await {
        match query {
            NodeQuery::ManagerAddress => {
                let answer = match manager_address().await {
                    Ok(addr) => NodeAnswer::Address { addr },
                    Err(why) => NodeAnswer::Failed { why: why.to_string() },
                };
                let _ = reply.send(answer);
            }
            NodeQuery::Logs {
                from,
                since_ms,
                tail_before_ms,
                max,
                follow,
            } => {
                let limits = ReadLimits {
                    since_ms,
                    tail_before_ms,
                    max,
                    follow,
                };
                // Reading logs may be slow and must not block the next request.
                netd_support::sync::spawn(read_logs(tasks.log_paths(from), limits, reply));
            }
            NodeQuery::CanRun(task) => {
                netd_support::sync::spawn(task_check::answer(config.clone(), task, reply));
            }
            NodeQuery::HostRoutes => {
                let pools = SubnetPools::of(&view.intent());
                let resolv_conf = config.dns.resolv_conf.clone();
                netd_support::sync::spawn(reply_from_blocking(reply, move || routes_answer(&pools, &resolv_conf)));
            }
            query => {
                let ports = PortRegister::for_cluster(&view.intent(), &endpoints.table());
                reply_from_blocking(reply, move || answer_network_query(query, &ports)).await;
            }
        }
    }
}

/// Computes an answer on a thread that may block, and sends it.
async fn reply_from_blocking(reply: oneshot::Sender<NodeAnswer>, work: impl FnOnce() -> NodeAnswer + Send + 'static) {
    let answer = netd_support::sync::spawn_blocking(work).await;
    let _ = reply.send(answer.unwrap_or_else(|e| NodeAnswer::Failed { why: e.to_string() }));
}

/// Answers a query about the host's ports or addresses. Blocking.
fn answer_network_query(query: NodeQuery, ports: &PortRegister) -> NodeAnswer {
    match query {
        NodeQuery::PortFree(port) => ports.check_port(&port),
        NodeQuery::RangeFree { range, except } => ports.check_range(&range, &except),
        NodeQuery::PortsInUse => ports.auto_ports_in_use(),
        NodeQuery::AddressFree(address) => floating::check_free(address),
        NodeQuery::HasUplink(address) => floating::check_uplink(address),
        NodeQuery::HostRoutes | NodeQuery::ManagerAddress | NodeQuery::CanRun(_) | NodeQuery::Logs { .. } => {
            NodeAnswer::Failed {
                why: "another handler answers this query".into(),
            }
        }
    }
}

/// Bytes of lines after which the other logs wait for the next request.
const MAX_LOG_ANSWER: usize = 2 << 20;
/// By how many times all logs together may exceed the size that the manager has asked for.
const MAX_OVERSHOOT: usize = 16;
/// Bytes of JSON around a line's text.
const LINE_OVERHEAD: usize = 40;

async fn read_logs(wanted: Vec<LogSource>, limits: ReadLimits, reply: oneshot::Sender<NodeAnswer>) {
    reply_from_blocking(reply, move || collect_logs(wanted, limits)).await;
}

/// Reads a piece of each log, and shares `limits.max` among them. Blocking.
fn collect_logs(wanted: Vec<LogSource>, limits: ReadLimits) -> NodeAnswer {
    let per_log = ReadLimits {
        max: limits.max / wanted.len().max(1),
        ..limits
    };
    let mut parts = BTreeMap::<EndpointId, LogPart>::new();
    let mut problems = BTreeMap::new();
    let mut without_log = BTreeSet::new();

    // Each log gives some lines however small its share is, so many logs would exceed a message.
    let mut room = limits.max.saturating_mul(MAX_OVERSHOOT).clamp(1, MAX_LOG_ANSWER);
    for LogSource { id, from, path } in wanted {
        if room == 0 {
            // Signal that there is more to fetch.
            if let Some(part) = parts.values_mut().next() {
                part.more = true;
            }
            break;
        }

        let part = match path {
            Some(path) => task_logs::read(&path, from, per_log).map_err(|e| format!("{}: {e}", path.display())),
            None => {
                without_log.insert(id.clone());
                Err("its runner has not reported a log file".to_owned())
            }
        };
        match part {
            Ok(part) => {
                room = room.saturating_sub(part.lines.iter().map(|line| line.text.len() + LINE_OVERHEAD).sum());
                parts.insert(id, part);
            }
            Err(why) => {
                problems.insert(id, why);
            }
        }
    }

    NodeAnswer::Logs {
        parts,
        problems,
        without_log,
    }
}

/// Lists the subnets that the host routes, and those of the `pools` in which it has peers. Blocking.
fn routes_answer(pools: &SubnetPools, resolv_conf: &Path) -> NodeAnswer {
    match host::routed_subnets() {
        Ok(routes) => NodeAnswer::Routes {
            subnets: routes.into_iter().collect(),
            with_peers: pools.subnets_with(host_peers::recent_peers(resolv_conf)),
        },
        Err(e) => NodeAnswer::Failed {
            why: e.explain().to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use netd_rpc::task_reports::LogFrom;

    use super::*;

    #[tokio::test]
    async fn a_thousand_logs_come_whole_in_bounded_answers() {
        let log = std::env::temp_dir().join(format!("netd-many-logs-{}", std::process::id()));
        std::fs::write(&log, format!("{:4999}\n", "line").repeat(3)).unwrap();
        let limits = ReadLimits {
            since_ms: None,
            tail_before_ms: None,
            max: 512 << 10,
            follow: false,
        };
        let task = |slot| (EndpointId::task(&"web".parse().unwrap(), slot), LogFrom::Tail(2));
        let mut from: BTreeMap<_, _> = (1..=1000).map(task).collect();
        let (mut lines, mut more) = (0, true);
        while more {
            let (reply, answer) = oneshot::channel();
            let wanted = from.iter().map(|(id, from)| LogSource {
                id: id.clone(),
                from: *from,
                path: Some(log.clone()),
            });
            read_logs(wanted.collect(), limits, reply).await;
            let answer = answer.await.unwrap();
            assert!(serde_json::to_vec(&answer).unwrap().len() < netd_rpc::MAX_MESSAGE_TO_MANAGER);
            let NodeAnswer::Logs { parts, .. } = answer else {
                panic!("{answer:?}");
            };
            more = parts.values().any(|part| part.more);
            lines += parts.values().map(|part| part.lines.len()).sum::<usize>();
            from.extend(parts.into_iter().map(|(id, part)| (id, LogFrom::At(part.position))));
        }
        assert_eq!(lines, 2000);
        std::fs::remove_file(log).unwrap();
    }
}
