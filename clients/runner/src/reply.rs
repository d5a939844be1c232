//! Writes responses on the socket on which netd sends requests to this runner.

use std::io;

use model::{ApiError, api::RunnerAnswer};
use serde::Serialize;
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// Writes `result` as a [`RunnerAnswer`], on one line of JSON.
pub(crate) async fn reply<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    result: Result<T, ApiError>,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(&result.map_or_else(RunnerAnswer::Error, RunnerAnswer::Ok))?;
    line.push(b'\n');
    stream.write_all(&line).await
}
