//! The HTTP client, which sends one request on a connection of its own.
//!
//! Both bodies are streamed. If the server *hijacks* the connection, as dockerd does for `attach` and `exec`, the
//! response's body is the raw connection.

use std::{io, sync::Mutex, time::Duration};

use futures_util::stream;
use tokio::{
    io::{AsyncBufRead, AsyncWrite, AsyncWriteExt, BufReader},
    task::JoinSet,
};

use crate::http::{
    body::{BUFFER_BYTES, Body, Io},
    framing::Framing,
    head,
    request::Request,
    response::Response,
};

/// How long a forwarded request may still take after its client has hung up. Some clients do not wait for a response.
const DELIVERY_GRACE: Duration = Duration::from_millis(500);

/// Sends `request`, and returns as soon as the head of the response has arrived. Dropping the response closes `stream`.
pub async fn exchange(stream: impl Io, request: Request) -> io::Result<Response> {
    let hangup = request.hangup.clone();
    hangup
        .cancel_after(DELIVERY_GRACE, send_and_receive(Box::new(stream), request))
        .await?
}

async fn send_and_receive(stream: Box<dyn Io>, request: Request) -> io::Result<Response> {
    let (reader, writer) = tokio::io::split(stream);
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);
    let method = request.method.clone();

    // dockerd may answer while it reads an upload. The set ends the task when it is dropped.
    let mut upload = JoinSet::new();
    upload.spawn(write_request(writer, request));

    let mut response = read_final_head(&mut reader).await?;
    response.body = match Framing::of(&response.headers)? {
        _ if !response.has_body(&method) => Body::default(),
        Some(framing) if response.status != 101 => {
            // The stream owns the upload, so that it continues for as long as the body is read.
            let pieces = stream::try_unfold(
                (framing, reader, upload),
                |(mut framing, mut reader, upload)| async move {
                    let piece = framing.next(&mut reader).await?;
                    Ok(piece.map(|piece| (piece, (framing, reader, upload))))
                },
            );
            Body::stream(framing.length(), pieces)
        }
        // If the request had no `Upgrade`, a hijack shows only in the missing framing.
        _ => {
            let writer = upload.join_next().await.ok_or(io::ErrorKind::BrokenPipe)??;
            Body::Raw(Mutex::new(Box::new(tokio::io::join(reader, writer))))
        }
    };
    Ok(response)
}

/// Writes the request, and hands the writer back for a hijack.
async fn write_request<W: AsyncWrite + Unpin>(mut writer: W, mut request: Request) -> W {
    if request.headers.get("Host").is_none() {
        request.headers.set("Host", "docker");
    }
    let chunked = request.body.set_framing_headers(&mut request.headers, true);
    let head = request.headers.encode(&request.first_line());
    if writer.write_all(&head).await.is_err() || request.body.write(&mut writer, chunked).await.is_err() {
        // The server sees that the request was cut. Its answer, or the lack of one, reports the failure.
        let _ = writer.shutdown().await;
    }
    writer
}

/// Reads the head of the response, and skips interim ones such as `100 Continue`.
async fn read_final_head(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Response> {
    loop {
        let response = Response::parse(&head::read(reader).await?)?;
        if response.status == 101 || response.status >= 200 {
            return Ok(response);
        }
    }
}
