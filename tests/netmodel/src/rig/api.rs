//! Requests to netd's socket. The types have only the fields that the model needs, as the OpenAPI description has them.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::Host;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Deserialize)]
pub struct Status {
    pub revision: u64,
    pub applied: u64,
    pub services: Vec<ServiceView>,
    pub nodes: Vec<NodeView>,
    pub problems: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub struct NodeView {
    pub hostname: String,
    pub health: String,
}

#[derive(Debug, Deserialize)]
pub struct ServiceView {
    pub name: String,
    pub backends: Vec<Backend>,
    /// By the name of the network.
    #[serde(default)]
    pub vips: BTreeMap<String, Vip>,
    pub rollout: Option<Rollout>,
}

#[derive(Debug, Deserialize)]
pub struct Vip {
    pub v4: IpAddr,
    pub v6: Option<IpAddr>,
}

#[derive(Debug, Deserialize)]
pub struct Rollout {
    pub state: String,
}

#[derive(Debug, Deserialize)]
pub struct Backend {
    pub endpoint: String,
    pub hostname: String,
    pub slot: u32,
    pub v4: IpAddr,
    pub v6: Option<IpAddr>,
    pub in_use: bool,
    pub why: Option<String>,
}

#[derive(Debug, Deserialize)]
pub struct FloatingAddress {
    pub address: IpAddr,
    pub holder: Option<Holder>,
}

#[derive(Debug, Deserialize)]
pub struct Holder {
    pub hostname: String,
}

#[derive(Debug, Deserialize)]
pub struct PolicyAnswer {
    pub passes: bool,
    pub why: String,
}

#[derive(Debug, Deserialize)]
pub struct Trace {
    pub outcome: String,
    pub hops: Vec<Hop>,
}

#[derive(Debug, Deserialize)]
pub struct Hop {
    pub kind: String,
    pub node: String,
    pub detail: String,
    pub endpoint: Option<String>,
    pub reason: Option<String>,
}

pub fn get<T: DeserializeOwned>(host: &Host, path: &str) -> Result<T> {
    request(host, "GET", path, "").with_context(|| format!("GET {path} on {}", host.name()))
}

pub fn post<T: DeserializeOwned>(host: &Host, path: &str, body: &Value) -> Result<T> {
    request(host, "POST", path, &body.to_string()).with_context(|| format!("POST {path} {body} on {}", host.name()))
}

fn request<T: DeserializeOwned>(host: &Host, method: &str, path: &str, body: &str) -> Result<T> {
    let mut stream = UnixStream::connect(host.socket())?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nhost: netd\r\nconnection: close\r\ncontent-length: {length}");
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("the response broke off")?;
    ensure!(head.starts_with("HTTP/1.1 200"), "netd answered {body}");
    Ok(serde_json::from_str(body)?)
}
