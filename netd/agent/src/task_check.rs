//! Asks netd-run, which starts this node's tasks, whether it could run a task.
//!
//! The leader sends this query before it accepts a service's new specification.

use std::time::Duration;

use model::api::{CheckVerdict, RunnerRequest, TaskCheck};
use netd_config::Config;
use netd_rpc::message::NodeAnswer;
use tokio::sync::oneshot;

use crate::runner_socket;

/// Bounds the wait for netd-run. The leader has stopped waiting by then.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends netd-run's verdict to `reply`, or [`NodeAnswer::NotHere`] if netd-run does not listen on this node.
pub(crate) async fn answer(config: Config, task: Box<TaskCheck>, reply: oneshot::Sender<NodeAnswer>) {
    let answer = match runner_socket::ask(&config, None, &RunnerRequest::Check(task), CHECK_TIMEOUT).await {
        Ok(verdict) => NodeAnswer::Verdict(verdict),
        Err(e) if e.reason == "no_socket" => NodeAnswer::NotHere,
        Err(_) => NodeAnswer::Verdict(CheckVerdict::Unknown.into()),
    };
    let _ = reply.send(answer);
}
