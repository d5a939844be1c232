//! Records the bodies that Docker's client sends. No engine would take them all: some keys need Windows or plug-ins.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use netd_compose::Requests;
use serde_json::{Value, json};

pub(crate) struct Recorder(Arc<Mutex<Requests>>);

impl Recorder {
    pub(crate) fn start(socket: &Path) -> Result<Recorder> {
        let listener = UnixListener::bind(socket)?;
        let requests = Arc::new(Mutex::default());
        let recorder = Recorder(requests.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if let Err(error) = serve(&stream, &requests) {
                    eprintln!("recorder: {error:#}");
                }
            }
        });
        Ok(recorder)
    }

    pub(crate) fn take(&self) -> Requests {
        std::mem::take(&mut self.0.lock().expect("the recorder runs"))
    }
}

fn serve(mut stream: &UnixStream, requests: &Mutex<Requests>) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: "));
    let body = serde_json::from_reader(reader.take(length.unwrap_or("0").parse()?)).unwrap_or_default();
    let target = head
        .first()
        .and_then(|line| line.split(' ').nth(1))
        .context("no request")?;
    let (status, body) = answer(target, body, &mut requests.lock().expect("the test runs"));
    let response = format!("HTTP/1.0 {status} -\r\nApi-Version: 1.50\r\n\r\n{body}");
    Ok(stream.write_all(response.as_bytes())?)
}

/// Answers as a manager that has every external object, and nothing of the stack.
fn answer(target: &str, body: Value, requests: &mut Requests) -> (u16, Value) {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    match path.split('/').skip(2).collect::<Vec<_>>()[..] {
        ["networks", "create"] => requests.networks.push(body),
        ["secrets", "create"] => requests.secrets.push(body),
        ["configs", "create"] => requests.configs.push(body),
        ["services", "create"] => requests.services.push(body),
        ["info"] => return (200, json!({"Swarm": {"ControlAvailable": true}})),
        ["networks", name] => {
            requests.external_networks.insert(name.to_owned());
            return (200, json!({"Scope": "swarm"}));
        }
        ["secrets" | "configs", _] => return (404, json!({})),
        // The filter has the names in quotes.
        ["secrets" | "configs"] => {
            return (
                200,
                query.split("%22").map(|name| json!({"Spec": {"Name": name}})).collect(),
            );
        }
        _ => return (200, json!([])),
    }
    (201, json!({}))
}
