//! Fuzz targets for netd-docker-api's HTTP: a client's requests, and dockerd's responses.

use std::{io::Cursor, time::Duration};

use futures_util::TryStreamExt;
use netd_docker_api::http::{Answer, Request, Response, exchange, tunnel};
use tokio::io::{AsyncWriteExt, copy, duplex, join, sink};

use super::sure;

/// A connection that outlives its input by this long hangs.
const HANG: Duration = Duration::from_secs(20);

fn finish<T>(work: impl Future<Output = T>) -> T {
    let runtime = sure(tokio::runtime::Builder::new_current_thread().enable_all().build());
    runtime.block_on(async { tokio::time::timeout(HANG, work).await.expect("the connection hangs") })
}

async fn handle(mut request: Request) -> Answer {
    let _ = (request.segments(), request.query.flag("all"));
    let path = request.path.clone();
    request.query.set("filters", &path);
    assert_eq!(request.query.text("filters"), path);
    Ok(Response::ok(&request.json().await?))
}

/// Sends the bytes through the tunnel between nodes, which ends in the same server as the socket.
pub(super) fn open_requests(bytes: &[u8]) {
    finish(async {
        let (near, far) = duplex(4096);
        let client = async {
            let (mut from, mut to) = sure(tunnel::connect(near)).into_split();
            let mut answers = sink();
            let send = async move { to.write_all(bytes).await };
            let _ = tokio::join!(send, copy(&mut from, &mut answers));
        };
        let _ = tokio::join!(tunnel::serve(far, handle), client);
        // The same bytes as the tunnel's own frames.
        let _ = tunnel::serve(join(Cursor::new(bytes.to_vec()), sink()), handle).await;
    });
}

pub(super) fn request_seeds() -> Vec<Vec<u8>> {
    let examples = [
        "GET /v1.41/services?all=1&filters=%7B%22name%22%3A%5B%22w%22%5D%7D HTTP/1.1\r\nHost: d\r\n\r\nHEAD /_ping HTTP/1.0\r\n\r\n",
        "POST /build?t=a%2Fb HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;x=y\r\n[1,\r\n2\r\n2]\r\n0\r\nTrailer: 1\r\n\r\n",
        "PUT http://d/v1.24.0/a%20b HTTP/1.1\r\nExpect: 100-continue\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}",
        "POST /exec/a/start HTTP/1.1\r\nConnection: Upgrade, close\r\nUpgrade: tcp\r\n\r\ninput",
        "\0\x12GET / HTTP/1.1\r\n\r\n\0\0",
    ];
    examples.map(Vec::from).into()
}

pub(super) fn open_response(bytes: &[u8]) {
    let ask = || {
        exchange(
            join(Cursor::new(bytes.to_vec()), sink()),
            Request::new("GET", "/events"),
        )
    };
    let _ = finish(async {
        let _ = ask().await?.into_json().await;
        ask().await?.body.lines().try_collect::<Vec<_>>().await
    });
}

pub(super) fn response_seeds() -> Vec<Vec<u8>> {
    let examples = [
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\n{}\n{\r\n2\r\n}\n\r\n0\r\n\r\n",
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 404 Not Found\r\nContent-Length: 15\r\n\r\n{\"message\":\"a\"}",
        "HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\noutput",
        "HTTP/1.0 204 No Content\r\n\r\n",
    ];
    examples.map(Vec::from).into()
}
