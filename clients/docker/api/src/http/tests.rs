//! The server and the client as one proxy, between two socket pairs.

use std::{sync::Mutex, time::Duration};

use netd_swarm::Error;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    task::JoinHandle,
    time::timeout,
};

use crate::http::{Request, Response, Version, exchange, framing::Framing, head, server::serve_connection};

const LIMIT: Duration = Duration::from_secs(25);
const UPLOAD: &[u8] = b"POST /v1.41/build?t=a%2Fb HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n\
    3;x=y\r\nabc\r\nA\r\n0123456789\r\n0\r\nTrailer: 1\r\n\r\n";
const SIZED: &[u8] = b"PUT http://docker/v1.24/a HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n{}";
const STREAM: &[u8] = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n";
const UPGRADED: &[u8] = b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
const GET: &[u8] = b"GET /a HTTP/1.1\r\n\r\n";

type End = BufReader<UnixStream>;

/// The client's end, dockerd's end, and a proxy that forwards the first request and refuses later ones.
fn proxy() -> (End, End, JoinHandle<()>) {
    let ((client, front), (back, dockerd)) = (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
    let back = Mutex::new(Some(back));
    let served = serve_connection(front, move |request| {
        let back = back.lock().unwrap().take();
        async move {
            let back = back.ok_or(Error::new(418, "again"))?;
            exchange(back, request).await.map_err(|e| Error::new(502, e))
        }
    });
    let task = tokio::spawn(async { drop(timeout(LIMIT, served).await.unwrap()) });
    (BufReader::new(client), BufReader::new(dockerd), task)
}

async fn rest(end: &mut End) -> Vec<u8> {
    let mut bytes = Vec::new();
    // A reset is an end, too.
    let _ = timeout(LIMIT, end.read_to_end(&mut bytes)).await.unwrap();
    bytes
}

async fn body(end: &mut End, headers: &head::Headers) -> Option<Vec<u8>> {
    let (mut framing, mut all) = (Framing::of(headers).unwrap()?, Vec::new());
    while let Some(piece) = framing.next(end).await.ok()? {
        all.extend(piece);
    }
    Some(all)
}

/// The request that dockerd got and its body, if both were complete; and all that the client got.
async fn pass(request: &[u8], response: &[u8]) -> (Option<(Request, Vec<u8>)>, String) {
    let (mut client, mut dockerd, task) = proxy();
    let answering = async move {
        let request = Request::parse(&head::read(&mut dockerd).await.ok()?).unwrap();
        let body = body(&mut dockerd, &request.headers).await?;
        dockerd.write_all(response).await.unwrap();
        Some((request, body))
    };
    let asking = async {
        let _ = client.write_all(request).await;
        let _ = client.shutdown().await;
        String::from_utf8_lossy(&rest(&mut client).await).into_owned()
    };
    let seen = tokio::join!(answering, asking);
    task.await.unwrap();
    seen
}

#[tokio::test]
async fn a_connection_outlives_an_upload_and_an_unread_body() {
    let (got, answers) = pass(&[UPLOAD, SIZED, GET].concat(), STREAM).await;
    let (request, body) = got.unwrap();
    assert_eq!((request.version, request.query.text("t")), (Some(Version(41)), "a/b"));
    assert_eq!(body, b"abc0123456789");
    assert!(answers.as_bytes().starts_with(STREAM), "{answers}");
    assert_eq!([" 100 ", " 418 "].map(|status| answers.matches(status).count()), [1, 2]);
}

#[tokio::test]
async fn http_1_0_gets_no_chunks() {
    let (_, answer) = pass(b"GET /a HTTP/1.0\r\n\r\n", STREAM).await;
    assert_eq!(answer, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nabc");
}

#[tokio::test]
async fn a_target_may_have_a_megabyte() {
    let request = |length| format!("GET /a?b={} HTTP/1.1\r\n\r\n", "x".repeat(length)).into_bytes();
    assert_eq!(
        pass(&request(1 << 20), STREAM).await.0.unwrap().0.query.text("b").len(),
        1 << 20
    );
    assert!(
        pass(&request(head::MAX_HEAD), STREAM)
            .await
            .1
            .starts_with("HTTP/1.1 431")
    );
}

#[tokio::test]
async fn a_cut_message_never_arrives_as_a_whole_one() {
    for request in [UPLOAD, SIZED] {
        for cut in 0..request.len() {
            assert!(pass(&request[..cut], STREAM).await.0.is_none(), "{cut}");
        }
    }
    for cut in 0..STREAM.len() {
        let (_, answer) = pass(GET, &STREAM[..cut]).await;
        assert!(
            answer.starts_with("HTTP/1.1 ") && !answer.ends_with("0\r\n\r\n"),
            "{answer}"
        );
    }
}

#[tokio::test]
async fn a_hijack_keeps_early_bytes_and_half_closes_in_both_directions() {
    for hijack in [UPGRADED, b"HTTP/1.1 200 OK\r\n\r\n"] {
        for client_first in [true, false] {
            let (mut client, mut dockerd, task) = proxy();
            client.write_all(b"POST /attach HTTP/1.1\r\n\r\nearly").await.unwrap();
            head::read(&mut dockerd).await.unwrap();
            dockerd.write_all(&[hijack, b"early"].concat()).await.unwrap();
            assert_eq!(head::read(&mut client).await.unwrap(), hijack);
            let (mut first, mut second) = if client_first {
                (client, dockerd)
            } else {
                (dockerd, client)
            };
            first.shutdown().await.unwrap();
            assert_eq!(rest(&mut second).await, b"early");
            second.write_all(b" late").await.unwrap();
            drop(second);
            assert_eq!(rest(&mut first).await, b"early late");
            task.await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_client_that_goes_closes_the_connection_to_a_silent_dockerd() {
    for sent in [b"", &STREAM[..50], UPGRADED] {
        let (mut client, mut dockerd, task) = proxy();
        client.write_all(b"POST /wait HTTP/1.1\r\n\r\n").await.unwrap();
        head::read(&mut dockerd).await.unwrap();
        dockerd.write_all(sent).await.unwrap();
        if !sent.is_empty() {
            head::read(&mut client).await.unwrap();
        }
        drop(client);
        task.await.unwrap();
        assert_eq!(rest(&mut dockerd).await, b"");
    }
}

fn mutate(example: &[u8], seed: u64) -> Vec<u8> {
    const WORDS: [&str; 9] = [
        "\r\n",
        "\n",
        "ffffffffffffffff",
        "%",
        "é",
        "/v1.",
        "?",
        "-",
        "Content-Length: 1\r\n",
    ];
    let (mut bytes, mut state) = (example.to_vec(), seed);
    let mut below = |limit: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % limit
    };
    for _ in 0..=below(3) {
        let at = below(bytes.len());
        let new = match below(3) {
            0 => vec![below(256) as u8],
            1 => Vec::new(),
            _ => [WORDS[below(WORDS.len())].as_bytes(), &[bytes[at]]].concat(),
        };
        bytes.splice(at..=at, new);
    }
    bytes
}

/// [`pass`] panics if the proxy does, if it hangs, or if dockerd gets a malformed head.
#[tokio::test]
async fn mutated_messages_are_refused_or_arrive_well_formed() {
    let mut arrived = 0;
    for seed in 0..1000 {
        for request in [UPLOAD, SIZED] {
            arrived += pass(&mutate(request, seed), STREAM).await.0.iter().count();
        }
        for response in [STREAM, UPGRADED] {
            let (_, answer) = pass(GET, &mutate(response, seed)).await;
            assert!(Response::parse(answer.as_bytes()).is_ok(), "seed {seed}: {answer}");
        }
    }
    assert!((200..1800).contains(&arrived), "{arrived}");
}
