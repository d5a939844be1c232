//! Serves `GET /containers/NAME/stats`, and adds the traffic of netd's interfaces, which dockerd does not count.

use std::fs;

use bytes::Bytes;
use futures_util::TryStreamExt;
use serde_json::{Map, Value};

use super::containers::names_overlay;
use crate::{
    api::Api,
    http::{Answer, Request, Response, escape},
    mirror::Cluster,
    task_label::TASK_LABEL,
};

/// Docker's names for columns of `/proc/PID/net/dev` (proc_pid_net(5)).
const COLUMNS: [(&str, usize); 8] = [
    ("rx_bytes", 0),
    ("rx_packets", 1),
    ("rx_errors", 2),
    ("rx_dropped", 3),
    ("tx_bytes", 8),
    ("tx_packets", 9),
    ("tx_errors", 10),
    ("tx_dropped", 11),
];

pub(crate) async fn stats(api: &Api, request: Request, name: &str) -> Answer {
    let answer = api.dockerd.forward(request).await?;
    if answer.status != 200 {
        return Ok(answer);
    }

    let api = api.clone();
    let name = escape(name);
    let samples = answer.body.lines().and_then(move |line| {
        let api = api.clone();
        let name = name.clone();
        async move { Ok(with_traffic(&api, &name, &line).await.unwrap_or(line)) }
    });
    Ok(Response::stream("application/json", samples))
}

/// Adds netd's interfaces to one sample. Returns `None` if the sample should pass unchanged.
///
/// The container is inspected for each sample, since it may restart or join an overlay during the stream.
async fn with_traffic(api: &Api, name: &str, line: &[u8]) -> Option<Bytes> {
    let mut sample: Value = serde_json::from_slice(line).ok()?;
    // A sample of `one-shot` has no id.
    let path = format!("/containers/{}/json", sample["id"].as_str().unwrap_or(name));
    let container = api.dockerd.get(&path).await.ok()?;

    // netd's interfaces are recognised by their prefix, or by the name that the service has chosen for them.
    let cluster = api.mirror.last();
    let prefix = interface_prefix(&cluster, &container)?;
    let labels = &container["Config"]["Labels"];
    let service = labels["netd.service"]
        .as_str()
        .and_then(|name| cluster.services.get(name));
    let options = service
        .iter()
        .flat_map(|info| info.service.spec.network_options.values());
    let custom_names: Vec<&str> = options.filter_map(|options| options.interface()).collect();

    let table = fs::read_to_string(format!("/proc/{}/net/dev", container["State"]["Pid"].as_u64()?)).ok()?;
    for (name, counters) in table.lines().filter_map(parse_interface_line) {
        if name.starts_with(prefix) || custom_names.contains(&name) {
            sample["networks"][name] = counters.into();
        }
    }
    Some(format!("{sample}\n").into())
}

/// Returns how the names of netd's interfaces in `container` begin, or `None` if it has none.
fn interface_prefix(cluster: &Cluster, container: &Value) -> Option<&'static str> {
    let is_task = container["Config"]["Labels"][TASK_LABEL].is_string();
    match container["HostConfig"]["NetworkMode"].as_str()? {
        // dockerd gives this task no interfaces, so netd's have the usual names.
        "none" if is_task => Some("eth"),
        "host" => None,
        // Here the names `ethN` belong to dockerd.
        _ if is_task || names_overlay(cluster, container) => Some("netd"),
        _ => None,
    }
}

fn parse_interface_line(line: &str) -> Option<(&str, Map<String, Value>)> {
    let (name, numbers) = line.split_once(':')?;
    let numbers: Vec<&str> = numbers.split_whitespace().collect();

    let mut counters = Map::new();
    for (key, column) in COLUMNS {
        let count: u64 = numbers.get(column)?.parse().ok()?;
        counters.insert(key.to_owned(), count.into());
    }
    Some((name.trim(), counters))
}
