//! Passes the leader's question about a new specification on to netd-run.

use std::time::Duration;

use model::api::{CheckVerdict, RunnerRequest, TaskCheck};
use netd_config::Config;
use netd_rpc::message::NodeAnswer;
use tokio::sync::oneshot;

use crate::runner_socket;

/// The leader has stopped waiting by then.
const LIMIT: Duration = Duration::from_secs(10);

pub(crate) async fn answer(config: Config, task: Box<TaskCheck>, reply: oneshot::Sender<NodeAnswer>) {
    let answer = match runner_socket::ask(&config, None, &RunnerRequest::Check(task), LIMIT).await {
        Ok(verdict) => NodeAnswer::Verdict(verdict),
        Err(e) if e.reason == "no_socket" => NodeAnswer::NotHere,
        Err(_) => NodeAnswer::Verdict(CheckVerdict::Unknown.into()),
    };
    let _ = reply.send(answer);
}
