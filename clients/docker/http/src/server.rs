//! Accepts connections and serves their requests, one after the other.

use std::{
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::stream;
use netd_swarm::Error;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::{
        UnixListener, UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Semaphore, mpsc},
    time::{sleep, timeout},
};

use crate::{
    body::{BUFFER, Body, Io, unlocked},
    framing::Framing,
    hangup::Hangup,
    head,
    request::Request,
    response::{Answer, Response},
};

/// For each listener. A connection takes up to three descriptors.
const MAX_CONNECTIONS: usize = 2048;
/// From the first byte of a head to its last. Idle connections and bodies have no limit, as in dockerd.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a container to take the input that its client left behind.
pub(crate) const LINGER: Duration = Duration::from_secs(30);
/// Pause after `accept` has failed, as it does without free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

type Reader = BufReader<OwnedReadHalf>;

/// Calls `accept` for each connection to get its handler. Never returns.
pub async fn serve<H, F>(listener: UnixListener, accept: impl Fn(&UnixStream) -> H)
where
    H: Fn(Request) -> F + Send + Sync + 'static,
    F: Future<Output = Answer> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        match (listener.accept().await, permits.clone().try_acquire_owned()) {
            (Ok((stream, _)), Ok(permit)) => {
                let handler = accept(&stream);
                tokio::spawn(async move {
                    if let Err(e) = serve_connection(stream, handler).await {
                        tracing::debug!("a connection ended: {e}");
                    }
                    drop(permit);
                });
            }
            (Ok((stream, _)), Err(_)) => turn_away(stream),
            (Err(e), _) => {
                tracing::warn!("cannot accept a connection: {e}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn turn_away(stream: UnixStream) {
    let text = format!(
        "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\n\
         netd-docker-api has {MAX_CONNECTIONS} connections on this socket; try: close some\n"
    );
    // The buffer of a new socket has room for it.
    let _ = stream
        .into_std()
        .and_then(|mut stream| stream.write_all(text.as_bytes()));
}

/// The fate of a connection after a response.
enum Next {
    KeepAlive,
    Close,
    Hijack(Box<dyn Io>),
}

pub(crate) async fn serve_connection<F>(stream: UnixStream, handler: impl Fn(Request) -> F) -> io::Result<()>
where
    F: Future<Output = Answer>,
{
    let hangup = Hangup::of(&stream)?;
    let (reader, mut writer) = stream.into_split();
    let mut reader = BufReader::with_capacity(BUFFER, reader);
    while !reader.fill_buf().await?.is_empty() {
        let (mut request, framing) = match timeout(HEAD_TIMEOUT, read_request(&mut reader)).await? {
            Ok(read) => read,
            Err(e) => return refuse(&mut writer, e).await,
        };
        if request.headers.has_word("Expect", "100-continue") {
            request.headers.remove("Expect");
            writer.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
        }
        let (pieces, mut received) = mpsc::channel(1);
        request.body = Body::stream(framing.length(), stream::poll_fn(move |cx| received.poll_recv(cx)));
        request.hangup = hangup.clone();
        match tokio::join!(
            receive(&mut reader, framing, pieces),
            answer(&mut writer, request, &handler)
        ) {
            (false, _) | (_, Next::Close) => break,
            (true, Next::KeepAlive) => {}
            (true, Next::Hijack(upstream)) => return splice(reader, writer, upstream, &hangup).await,
        }
    }
    Ok(())
}

async fn read_request(reader: &mut Reader) -> io::Result<(Request, Framing)> {
    let request = Request::parse(&head::read(reader).await?)?;
    let framing = Framing::of(&request.headers)?.unwrap_or(Framing::Length(0));
    Ok((request, framing))
}

async fn refuse(writer: &mut OwnedWriteHalf, cause: io::Error) -> io::Result<()> {
    let error = match cause.kind() {
        io::ErrorKind::FileTooLarge => Error::new(431, "the request's URL and headers exceed 1 MiB"),
        io::ErrorKind::InvalidData => Error::invalid(format!("malformed HTTP request: {cause}")),
        _ => return Err(cause),
    };
    let mut response = Response::from(error);
    response.headers.set("Connection", "close");
    respond(writer, response, "GET", false).await.map(drop)
}

/// Passes a body to its handler, and discards the part that the handler leaves. Returns whether it was complete.
async fn receive(reader: &mut Reader, mut framing: Framing, pieces: mpsc::Sender<io::Result<Bytes>>) -> bool {
    while let Some(piece) = framing.next(reader).await.transpose() {
        let failed = piece.is_err();
        let _ = pieces.send(piece).await;
        if failed {
            return false;
        }
    }
    true
}

async fn answer<F>(writer: &mut OwnedWriteHalf, request: Request, handler: &impl Fn(Request) -> F) -> Next
where
    F: Future<Output = Answer>,
{
    let (method, hangup, http_1_0) = (request.method.clone(), request.hangup.clone(), request.http_1_0);
    let last = http_1_0 || request.headers.has_word("Connection", "close");
    let answered = async {
        // The future holds the state of every route, which an idle connection should not pay for.
        let handling = Box::pin(handler(request));
        let answer = match &*method {
            "GET" | "HEAD" => hangup.limit(Duration::ZERO, handling).await?,
            // A change in several steps must not stop halfway.
            _ => handling.await,
        };
        let mut response = answer.unwrap_or_else(Response::from);
        if last && response.status != 101 {
            response.headers.set("Connection", "close");
        }
        hangup
            .limit(Duration::ZERO, respond(writer, response, &method, !http_1_0))
            .await?
    };
    let next = answered.await.unwrap_or(Next::Close);
    if matches!(next, Next::Close) {
        // A client that is still uploading learns that no more will come.
        let _ = writer.shutdown().await;
    }
    next
}

async fn respond(
    writer: &mut OwnedWriteHalf,
    mut response: Response,
    method: &str,
    may_chunk: bool,
) -> io::Result<Next> {
    let has_body = response.has_body(method);
    let chunked = has_body && response.body.announce(&mut response.headers, may_chunk);
    writer.write_all(&response.encode_head()).await?;
    match response.body {
        Body::Raw(upstream) => return Ok(Next::Hijack(unlocked(upstream))),
        body if has_body => body.write(writer, chunked).await?,
        _ => {}
    }
    Ok(match response.headers.has_word("Connection", "close") {
        true => Next::Close,
        false => Next::KeepAlive,
    })
}

/// Copies in both directions, each to its own end. `reader` still holds the bytes that the client sent early.
async fn splice(reader: Reader, writer: OwnedWriteHalf, upstream: impl Io, hangup: &Hangup) -> io::Result<()> {
    let (output, input) = tokio::io::split(upstream);
    let (sent, received) = tokio::join!(
        hangup.limit(LINGER, copy(reader, input)),
        hangup.limit(Duration::ZERO, copy(BufReader::with_capacity(BUFFER, output), writer)),
    );
    sent?.and(received?)
}

pub(crate) async fn copy(mut from: impl AsyncBufRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let copied = tokio::io::copy_buf(&mut from, &mut to).await;
    copied.and(to.shutdown().await)
}
