//! Sends requests to a *runner*, the program that starts this node's tasks.
//!
//! A runner may listen on a Unix socket in netd's run directory. A request and its answer are one line of JSON each.

use std::{io, time::Duration};

use model::{
    ApiError, Code, Name,
    api::{MAX_RUNNER_LINE, RunnerAnswer, RunnerRequest, runner_socket},
    spec::ServiceSpec,
};
use netd_config::Config;
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::UnixStream,
    time::timeout,
};

/// Sends one request to a runner, and waits at most `limit` for the answer. `None` selects netd-run.
pub async fn ask<T: DeserializeOwned>(
    config: &Config,
    runner: Option<&Name>,
    request: &RunnerRequest,
    limit: Duration,
) -> Result<T, ApiError> {
    let mut stream = BufReader::new(connect(config, runner).await?);
    exchange(&mut stream, request, limit).await
}

/// Connects to a runner's socket. Fails with the reason `no_socket` if the runner is down or offers none.
pub async fn connect(config: &Config, runner: Option<&Name>) -> Result<UnixStream, ApiError> {
    let name = runner.map_or(ServiceSpec::DEFAULT_RUNNER, Name::as_str);
    let path = runner_socket(&config.node.run_dir, name);
    UnixStream::connect(&path).await.map_err(|e| {
        let hint = match runner {
            None => "start or upgrade it on that node: systemctl status netd-run",
            Some(_) => "check that the runner is running and offers this socket",
        };
        let message = format!("the runner {name} does not listen on {}: {e}", path.display());
        ApiError::new(Code::Unavailable, message, hint).because("no_socket")
    })
}

/// Sends the request and reads the answer's line. Later bytes stay in `stream`.
pub async fn exchange<T: DeserializeOwned>(
    stream: &mut (impl AsyncBufRead + AsyncWrite + Unpin),
    request: &RunnerRequest,
    limit: Duration,
) -> Result<T, ApiError> {
    let exchange = async {
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        stream.write_all(&line).await?;
        stream.flush().await?;

        line.clear();
        stream.take(MAX_RUNNER_LINE as u64).read_until(b'\n', &mut line).await?;
        io::Result::Ok(serde_json::from_slice(&line)?)
    };

    match timeout(limit, exchange).await.unwrap_or_else(|e| Err(e.into())) {
        Ok(RunnerAnswer::Ok(answer)) => Ok(answer),
        Ok(RunnerAnswer::Error(e)) => Err(e),
        Err(e) => Err(ApiError::new(
            Code::Unavailable,
            format!("the runner gave no answer: {e}"),
            "on its node: journalctl -u netd-run",
        )),
    }
}
