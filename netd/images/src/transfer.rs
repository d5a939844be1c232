//! The protocol that sends one image over a byte stream, without the layers that the receiver already has.
//!
//! 1. The sender writes the config, as a length of eight bytes and the content.
//! 2. The receiver answers with the number of layers that it has.
//! 3. The sender writes each other layer like the config.
//! 4. The receiver answers when Docker has the whole image, or at its first error.
//!
//! Answers are lines of JSON. Empty lines before an answer are keepalives: a read fails after [`SILENCE`].
//!
//! [`send`] is the sender's side. The receiver, netd-run, uses the `read_*` functions. Between two nodes, the
//! cluster's leader passes the stream on with [`relay`].

use std::{io, time::Duration};

use model::{
    ApiError, Code,
    api::{Done, MAX_RUNNER_LINE, RunnerAnswer, archive_frame::SILENCE},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};

use crate::{Archive, Config, config::MAX_CONFIG_BYTES};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const BUFFER_BYTES: usize = 128 << 10;
const MAX_LAYER_BYTES: u64 = 64 << 30;

/// Converts an error of the stream into one for the user.
pub fn stream_error(e: io::Error) -> ApiError {
    ApiError::new(
        Code::Unavailable,
        format!("the transfer broke off: {e}"),
        "netctl node ls",
    )
}

async fn with_idle_timeout<T>(read: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(SILENCE, read).await?
}

/// Copies `bytes` bytes, and fails if `from` ends earlier. Calls `progress` with the length of each chunk.
pub(crate) async fn copy_exactly(
    from: impl AsyncRead + Unpin,
    to: &mut (impl AsyncWrite + Unpin),
    bytes: u64,
    mut progress: impl FnMut(u64),
) -> io::Result<()> {
    let mut from = from.take(bytes);
    let mut buffer = vec![0; BUFFER_BYTES];
    while from.limit() > 0 {
        let length = with_idle_timeout(from.read(&mut buffer)).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        to.write_all(&buffer[..length]).await?;
        progress(length as u64);
    }
    to.flush().await
}

/// Awaits `work` and sends keepalives meanwhile. Fails if the peer has gone.
pub async fn with_keepalive<T>(to: &mut (impl AsyncWrite + Unpin), work: impl Future<Output = T>) -> io::Result<T> {
    let mut work = Box::pin(work);
    loop {
        if let Ok(result) = timeout(KEEPALIVE_INTERVAL, &mut work).await {
            return Ok(result);
        }
        to.write_all(b"\n").await?;
        to.flush().await?;
    }
}

/// Writes `value` as one line of JSON.
pub async fn write_line(to: &mut (impl AsyncWrite + Unpin), value: &(impl Serialize + Sync)) -> io::Result<()> {
    to.write_all(format!("{}\n", serde_json::json!(value)).as_bytes())
        .await?;
    to.flush().await
}

/// Reads the next answer, skipping keepalives. The outer error is the stream's, the inner one the peer's.
pub async fn read_answer<T: DeserializeOwned>(
    from: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<Result<T, ApiError>> {
    let mut line = b"\n".to_vec();
    while line == b"\n" {
        line.clear();
        let mut limited = (&mut *from).take(MAX_RUNNER_LINE as u64);
        if with_idle_timeout(limited.read_until(b'\n', &mut line)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    Ok(match serde_json::from_slice(&line)? {
        RunnerAnswer::Ok(answer) => Ok(answer),
        RunnerAnswer::Error(e) => Err(e),
    })
}

async fn read_length(from: &mut (impl AsyncRead + Unpin), limit: u64) -> io::Result<u64> {
    match with_idle_timeout(from.read_u64()).await? {
        bytes if bytes <= limit => Ok(bytes),
        bytes => Err(io::Error::other(format!(
            "a part of the image has {bytes} bytes, more than {limit}"
        ))),
    }
}

/// Reads the image's config (step 1), and fails unless it has the expected `digest`.
pub async fn read_config(from: &mut (impl AsyncRead + Unpin), digest: &str) -> io::Result<Config> {
    let bytes = read_length(from, MAX_CONFIG_BYTES).await?;
    let mut json = Vec::new();
    copy_exactly(from, &mut json, bytes, drop).await?;

    let config = Config::parse(json)?;
    if config.digest != digest {
        return Err(io::Error::other("the sender has another image under this name"));
    }
    Ok(config)
}

/// Reads the length that precedes a layer's content (step 3).
pub async fn read_layer_length(from: &mut (impl AsyncRead + Unpin)) -> io::Result<u64> {
    read_length(from, MAX_LAYER_BYTES).await
}

/// Sends an image, and returns the total size of the layers that the receiver lacked.
///
/// Calls `progress` with the bytes sent so far and that total.
pub async fn send(
    archive: &mut Archive,
    mut answers: impl AsyncBufRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut progress: impl FnMut(u64, u64),
) -> Result<u64, ApiError> {
    let json = &archive.config.json[..];
    to.write_u64(json.len() as u64).await.map_err(stream_error)?;
    copy_exactly(json, &mut to, json.len() as u64, drop)
        .await
        .map_err(stream_error)?;
    let shared_layers: usize = read_answer(&mut answers).await.map_err(stream_error)??;

    let total = archive.bytes_from(shared_layers);
    let mut sent = 0;
    let send_layers = async {
        for index in shared_layers..archive.config.layers.len() {
            let (bytes, content) = archive.layer(index)?;
            to.write_u64(bytes).await?;
            let count = |piece| {
                sent += piece;
                progress(sent, total);
            };
            copy_exactly(content, &mut to, bytes, count).await?;
        }
        io::Result::Ok(())
    };

    // The receiver reports an error at once, so listen while sending.
    let mut outcome = std::pin::pin!(read_answer::<Done>(&mut answers));
    let outcome = tokio::select! {
        early = &mut outcome => early,
        // After a failed write, the receiver knows the better reason.
        _ = send_layers => outcome.await,
    };
    outcome.map_err(stream_error)?.map(|_| total)
}

/// Connects a sender to a receiver, and returns the receiver's result. Calls `progress` with each chunk's length.
pub async fn relay(
    sender: impl AsyncRead + AsyncWrite,
    receiver: impl AsyncRead + AsyncWrite,
    progress: impl Fn(u64),
) -> Result<(), ApiError> {
    let (mut content, mut to_sender) = tokio::io::split(sender);
    let (answers, mut to_receiver) = tokio::io::split(receiver);

    let forward_content = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(length @ 1..) = content.read(&mut buffer).await {
            to_receiver.write_all(&buffer[..length]).await?;
            to_receiver.flush().await?;
            progress(length as u64);
        }
        to_receiver.shutdown().await
    };

    let mut forward_answers = std::pin::pin!(async {
        let mut answers = tokio::io::BufReader::new(answers);
        let shared_layers: usize = with_keepalive(&mut to_sender, read_answer(&mut answers))
            .await
            .flatten()
            .map_err(stream_error)??;
        write_line(&mut to_sender, &RunnerAnswer::Ok(shared_layers))
            .await
            .map_err(stream_error)?;

        let Done {} = with_keepalive(&mut to_sender, read_answer(&mut answers))
            .await
            .flatten()
            .map_err(stream_error)??;
        // The copy is whole, whatever has become of the sender.
        let _ = write_line(&mut to_sender, &RunnerAnswer::Ok(Done {})).await;
        Ok(())
    });

    tokio::select! {
        outcome = &mut forward_answers => outcome,
        _ = forward_content => forward_answers.await,
    }
}
