//! A socket in front of netd's that copies all bytes unchanged, and reads the answers from its copy.

use std::{
    io::{self, Read, Write},
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    thread,
};

use lab::Host;
use serde_json::{Deserializer, Value};
use tests::docker_api::SOCKET;

use super::fields::{self, Answers};

type Shared<T> = Arc<Mutex<T>>;
/// The bytes of the requests, and those of the answers.
type Connection = [Shared<Vec<u8>>; 2];

pub(crate) struct Tap {
    /// Path inside the host.
    pub(crate) socket: String,
    from_outside: PathBuf,
    connections: Shared<Vec<Connection>>,
}

impl Tap {
    pub(crate) fn open(host: &Host) -> io::Result<Tap> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let socket = format!("/run/tap-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let tap = Tap {
            from_outside: host.path_from_outside(&socket),
            socket,
            connections: Shared::default(),
        };
        let listener = UnixListener::bind(&tap.from_outside)?;
        let (server, connections) = (host.path_from_outside(SOCKET), Arc::downgrade(&tap.connections));
        thread::spawn(move || {
            while let (Ok((client, _)), Some(connections)) = (listener.accept(), connections.upgrade()) {
                locked(&connections).extend(relay(client, &server));
            }
        });
        Ok(tap)
    }

    /// The answers so far, also those that have not ended.
    pub(crate) fn answers(&self) -> Answers {
        let mut all = Answers::new();
        for connection in locked(&self.connections).iter() {
            let [requests, answers] = connection.each_ref().map(|bytes| locked(bytes).clone());
            let (mut requests, mut answers) = (&requests[..], &answers[..]);
            while exchange(&mut requests, &mut answers, &mut all).is_some() {}
        }
        all
    }
}

impl Drop for Tap {
    /// Wakes the listener's thread, which ends without the list.
    fn drop(&mut self) {
        self.connections = Shared::default();
        let _ = UnixStream::connect(&self.from_outside);
    }
}

fn locked<T>(shared: &Shared<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn relay(client: UnixStream, server: &Path) -> io::Result<Connection> {
    let server = UnixStream::connect(server)?;
    Ok([copy(client.try_clone()?, server.try_clone()?), copy(server, client)])
}

fn copy(mut from: UnixStream, mut to: UnixStream) -> Shared<Vec<u8>> {
    let copied = Shared::<Vec<u8>>::default();
    let shared = copied.clone();
    thread::spawn(move || {
        let mut buffer = [0; 16384];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            locked(&copied).extend(&buffer[..length]);
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
    shared
}

fn exchange(requests: &mut &[u8], answers: &mut &[u8], all: &mut Answers) -> Option<()> {
    let (request, answer) = (until(requests, "\r\n\r\n")?, until(answers, "\r\n\r\n")?);
    let mut words = request.split([' ', '?']);
    let (method, path, status) = (words.next()?, words.next()?, answer.split(' ').nth(1)?);
    let fields = all.entry(format!("{method} {} {status}", route(path))).or_default();
    body(requests, request);
    if method != "HEAD" {
        let body = body(answers, answer);
        for value in Deserializer::from_slice(&body)
            .into_iter::<Value>()
            .map_while(Result::ok)
        {
            fields::collect(&value, fields);
        }
    }
    (status != "101").then_some(())
}

/// Drops the version, and replaces the object's name by `*`.
fn route(path: &str) -> String {
    let parts: Vec<&str> = path
        .split('/')
        .skip(1 + usize::from(path.starts_with("/v1.")))
        .collect();
    match parts[..] {
        [] | [_] | ["swarm" | "system", _] | [_, "create" | "json" | "prune"] => format!("/{}", parts.join("/")),
        [kind, _] => format!("/{kind}/*"),
        [kind, .., verb] => format!("/{kind}/*/{verb}"),
    }
}

fn until<'a>(bytes: &mut &'a [u8], end: &str) -> Option<&'a str> {
    let length = bytes.windows(end.len()).position(|window| window == end.as_bytes())?;
    std::str::from_utf8(&take(bytes, length + end.len())[..length]).ok()
}

fn take<'a>(bytes: &mut &'a [u8], most: usize) -> &'a [u8] {
    let (taken, rest) = bytes.split_at(most.min(bytes.len()));
    *bytes = rest;
    taken
}

fn body(bytes: &mut &[u8], head: &str) -> Vec<u8> {
    let head = head.to_ascii_lowercase();
    if !head.contains("transfer-encoding: chunked") {
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        return take(bytes, length.unwrap_or(0)).to_vec();
    }
    let mut body = Vec::new();
    while let Some(length) = until(bytes, "\r\n").and_then(|line| usize::from_str_radix(line, 16).ok()) {
        body.extend(take(bytes, length));
        take(bytes, 2);
        if length == 0 {
            break;
        }
    }
    body
}
