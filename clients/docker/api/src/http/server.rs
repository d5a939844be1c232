//! The HTTP server. Each connection gets a task, which serves its requests one after the other.
//!
//! A handler can *hijack* its connection by returning a raw body, as `docker attach` and `docker exec` need. The
//! server then copies bytes in both directions.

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

use crate::http::{
    body::{BUFFER_BYTES, Body, Io, unwrap_mutex},
    framing::Framing,
    hangup::Hangup,
    head,
    request::Request,
    response::{Answer, Response},
};

/// The limit for each listener. A connection takes up to three descriptors.
const MAX_CONNECTIONS: usize = 2048;
/// The limit from the first byte of a head to its last. Idle connections and bodies have none, as in dockerd.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a container may take to read the remaining input of a client that has hung up.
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
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(e) => {
                tracing::warn!("cannot accept a connection: {e}");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            refuse_connection(stream);
            continue;
        };

        let handler = accept(&stream);
        tokio::spawn(async move {
            if let Err(e) = serve_connection(stream, handler).await {
                tracing::debug!("a connection ended: {e}");
            }
            drop(permit);
        });
    }
}

fn refuse_connection(stream: UnixStream) {
    let text = format!(
        "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\n\
         netd-docker-api has {MAX_CONNECTIONS} connections on this socket; try: close some\n"
    );
    // This write cannot block, since the buffer of a new socket has room for it.
    let _ = stream
        .into_std()
        .and_then(|mut stream| stream.write_all(text.as_bytes()));
}

/// What happens to a connection after a response.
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
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);

    while !reader.fill_buf().await?.is_empty() {
        let (mut request, framing) = match timeout(HEAD_TIMEOUT, read_request(&mut reader)).await? {
            Ok(read) => read,
            Err(e) => return refuse_request(&mut writer, e).await,
        };
        if request.headers.has_word("Expect", "100-continue") {
            request.headers.remove("Expect");
            writer.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
        }

        // The body is read while the handler runs, and reaches it through a channel.
        let (pieces, mut received) = mpsc::channel(1);
        request.body = Body::stream(framing.length(), stream::poll_fn(move |cx| received.poll_recv(cx)));
        request.hangup = hangup.clone();
        let (body_is_complete, next) = tokio::join!(
            receive_body(&mut reader, framing, pieces),
            handle_request(&mut writer, request, &handler)
        );
        if !body_is_complete {
            break;
        }

        match next {
            Next::KeepAlive => {}
            Next::Close => break,
            Next::Hijack(upstream) => return splice(reader, writer, upstream, &hangup).await,
        }
    }
    Ok(())
}

async fn read_request(reader: &mut Reader) -> io::Result<(Request, Framing)> {
    let request = Request::parse(&head::read(reader).await?)?;
    let framing = Framing::of(&request.headers)?.unwrap_or(Framing::Length(0));
    Ok((request, framing))
}

async fn refuse_request(writer: &mut OwnedWriteHalf, cause: io::Error) -> io::Result<()> {
    let error = match cause.kind() {
        io::ErrorKind::FileTooLarge => Error::new(431, "the request's URL and headers exceed 1 MiB"),
        io::ErrorKind::InvalidData => Error::invalid(format!("malformed HTTP request: {cause}")),
        _ => return Err(cause),
    };
    let mut response = Response::from(error);
    response.headers.set("Connection", "close");
    write_response(writer, response, "GET", false).await.map(drop)
}

/// Passes a body to its handler, and discards the part that the handler leaves. Returns whether it was complete.
async fn receive_body(reader: &mut Reader, mut framing: Framing, pieces: mpsc::Sender<io::Result<Bytes>>) -> bool {
    while let Some(piece) = framing.next(reader).await.transpose() {
        let failed = piece.is_err();
        let _ = pieces.send(piece).await;
        if failed {
            return false;
        }
    }
    true
}

/// Runs the handler and writes its response. A read is cancelled if the client hangs up.
async fn handle_request<F>(writer: &mut OwnedWriteHalf, request: Request, handler: &impl Fn(Request) -> F) -> Next
where
    F: Future<Output = Answer>,
{
    let method = request.method.clone();
    let hangup = request.hangup.clone();
    let http_1_0 = request.http_1_0;
    let is_last_request = http_1_0 || request.headers.has_word("Connection", "close");

    let answered = async {
        // Boxed, because the future holds the state of every route, which an idle connection should not pay for.
        let handling = Box::pin(handler(request));
        let answer = match &*method {
            "GET" | "HEAD" => hangup.cancel_after(Duration::ZERO, handling).await?,
            // A change in several steps must not stop halfway.
            _ => handling.await,
        };

        let mut response = answer.unwrap_or_else(Response::from);
        if is_last_request && response.status != 101 {
            response.headers.set("Connection", "close");
        }
        hangup
            .cancel_after(Duration::ZERO, write_response(writer, response, &method, !http_1_0))
            .await?
    };

    let next = answered.await.unwrap_or(Next::Close);
    if matches!(next, Next::Close) {
        // A client that is still uploading learns that no more will come.
        let _ = writer.shutdown().await;
    }
    next
}

async fn write_response(
    writer: &mut OwnedWriteHalf,
    mut response: Response,
    method: &str,
    may_chunk: bool,
) -> io::Result<Next> {
    let has_body = response.has_body(method);
    let chunked = has_body && response.body.set_framing_headers(&mut response.headers, may_chunk);
    writer.write_all(&response.encode_head()).await?;
    match response.body {
        Body::Raw(upstream) => return Ok(Next::Hijack(unwrap_mutex(upstream))),
        body if has_body => body.write(writer, chunked).await?,
        _ => {}
    }

    Ok(if response.headers.has_word("Connection", "close") {
        Next::Close
    } else {
        Next::KeepAlive
    })
}

/// Copies in both directions, each to its own end. `reader` still holds the bytes that the client sent early.
async fn splice(reader: Reader, writer: OwnedWriteHalf, upstream: impl Io, hangup: &Hangup) -> io::Result<()> {
    let (output, input) = tokio::io::split(upstream);
    let (sent, received) = tokio::join!(
        hangup.cancel_after(LINGER, copy(reader, input)),
        hangup.cancel_after(
            Duration::ZERO,
            copy(BufReader::with_capacity(BUFFER_BYTES, output), writer)
        ),
    );
    sent?.and(received?)
}

/// Copies to the end of `from`, and then shuts `to` down, also after an error.
pub(crate) async fn copy(mut from: impl AsyncBufRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let copied = tokio::io::copy_buf(&mut from, &mut to).await;
    copied.and(to.shutdown().await)
}
