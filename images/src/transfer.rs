//! One image on a stream.
//!
//! 1. The sender writes the config, as a length of eight bytes and the content.
//! 2. The receiver answers with the number of layers that it has.
//! 3. The sender writes each other layer like the config.
//! 4. The receiver answers when Docker has the whole image, or at its first error.
//!
//! Answers are lines of JSON. Empty lines before one show that its writer is at work.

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

use crate::{Archive, Config, config::MAX_CONFIG};

const PULSE: Duration = Duration::from_secs(5);
/// In bytes.
const BUFFER: usize = 128 << 10;
const MAX_LAYER: u64 = 64 << 30;

pub fn broken(e: io::Error) -> ApiError {
    ApiError::new(
        Code::Unavailable,
        format!("the transfer broke off: {e}"),
        "netctl node ls",
    )
}

async fn patiently<T>(read: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(SILENCE, read).await?
}

/// Calls `progress` with the length of each piece.
pub(crate) async fn copy_exactly(
    from: impl AsyncRead + Unpin,
    to: &mut (impl AsyncWrite + Unpin),
    bytes: u64,
    mut progress: impl FnMut(u64),
) -> io::Result<()> {
    let (mut from, mut buffer) = (from.take(bytes), vec![0; BUFFER]);
    while from.limit() > 0 {
        let length = patiently(from.read(&mut buffer)).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        to.write_all(&buffer[..length]).await?;
        progress(length as u64);
    }
    to.flush().await
}

/// Writes empty lines until `work` is done. Fails if the other side has gone.
pub async fn at_work<T>(to: &mut (impl AsyncWrite + Unpin), work: impl Future<Output = T>) -> io::Result<T> {
    let mut work = Box::pin(work);
    loop {
        if let Ok(result) = timeout(PULSE, &mut work).await {
            return Ok(result);
        }
        to.write_all(b"\n").await?;
        to.flush().await?;
    }
}

pub async fn write_line(to: &mut (impl AsyncWrite + Unpin), value: &(impl Serialize + Sync)) -> io::Result<()> {
    to.write_all(format!("{}\n", serde_json::json!(value)).as_bytes())
        .await?;
    to.flush().await
}

/// The outer error is that of the stream. Waits as long as the other side shows that it is at work.
pub async fn read_answer<T: DeserializeOwned>(
    from: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<Result<T, ApiError>> {
    let mut line = b"\n".to_vec();
    while line == b"\n" {
        line.clear();
        if patiently((&mut *from).take(MAX_RUNNER_LINE as u64).read_until(b'\n', &mut line)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(match serde_json::from_slice(&line)? {
        RunnerAnswer::Ok(answer) => Ok(answer),
        RunnerAnswer::Error(e) => Err(e),
    })
}

async fn read_length(from: &mut (impl AsyncRead + Unpin), most: u64) -> io::Result<u64> {
    match patiently(from.read_u64()).await? {
        bytes if bytes <= most => Ok(bytes),
        bytes => Err(io::Error::other(format!(
            "a part of the image has {bytes} bytes, more than {most}"
        ))),
    }
}

/// Refuses a config with another digest.
pub async fn read_config(from: &mut (impl AsyncRead + Unpin), digest: &str) -> io::Result<Config> {
    let (bytes, mut json) = (read_length(from, MAX_CONFIG).await?, Vec::new());
    copy_exactly(from, &mut json, bytes, drop).await?;
    let config = Config::parse(json)?;
    if config.digest != digest {
        return Err(io::Error::other("the sender has another image under this name"));
    }
    Ok(config)
}

pub async fn read_layer_length(from: &mut (impl AsyncRead + Unpin)) -> io::Result<u64> {
    read_length(from, MAX_LAYER).await
}

/// The sender's side. Calls `progress` with the bytes sent and to send, and returns the latter.
pub async fn send(
    archive: &mut Archive,
    mut answers: impl AsyncBufRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut progress: impl FnMut(u64, u64),
) -> Result<u64, ApiError> {
    let json = &archive.config.json[..];
    to.write_u64(json.len() as u64).await.map_err(broken)?;
    copy_exactly(json, &mut to, json.len() as u64, drop)
        .await
        .map_err(broken)?;
    let shared: usize = read_answer(&mut answers).await.map_err(broken)??;
    let (mut sent, total) = (0, archive.bytes_from(shared));
    let layers = async {
        for index in shared..archive.config.layers.len() {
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
    let mut verdict = std::pin::pin!(read_answer::<Done>(&mut answers));
    let verdict = tokio::select! {
        early = &mut verdict => early,
        // After a failed write, the receiver knows the better reason.
        _ = layers => verdict.await,
    };
    verdict.map_err(broken)?.map(|_| total)
}

/// Joins a sender and a receiver, and returns the receiver's verdict. Calls `progress` with the length of each piece.
pub async fn relay(
    sender: impl AsyncRead + AsyncWrite,
    receiver: impl AsyncRead + AsyncWrite,
    progress: impl Fn(u64),
) -> Result<(), ApiError> {
    let ((mut content, mut to_sender), (answers, mut to_receiver)) =
        (tokio::io::split(sender), tokio::io::split(receiver));
    let forth = async {
        let mut buffer = vec![0; BUFFER];
        while let Ok(length @ 1..) = content.read(&mut buffer).await {
            to_receiver.write_all(&buffer[..length]).await?;
            to_receiver.flush().await?;
            progress(length as u64);
        }
        to_receiver.shutdown().await
    };
    let mut back = std::pin::pin!(async {
        let mut answers = tokio::io::BufReader::new(answers);
        let shared: usize = at_work(&mut to_sender, read_answer(&mut answers))
            .await
            .flatten()
            .map_err(broken)??;
        write_line(&mut to_sender, &RunnerAnswer::Ok(shared))
            .await
            .map_err(broken)?;
        let Done {} = at_work(&mut to_sender, read_answer(&mut answers))
            .await
            .flatten()
            .map_err(broken)??;
        // The copy is whole, whatever has become of the sender.
        let _ = write_line(&mut to_sender, &RunnerAnswer::Ok(Done {})).await;
        Ok(())
    });
    tokio::select! {
        verdict = &mut back => verdict,
        _ = forth => back.await,
    }
}
