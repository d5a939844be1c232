//! `GET /containers/NAME/stats`, with the traffic of netd's interfaces, which dockerd does not count.

use std::fs;

use bytes::Bytes;
use futures_util::TryStreamExt;
use serde_json::{Map, Value};

use super::containers::names_overlay;
use crate::{
    api::Api,
    http::{Answer, Request, Response, escape},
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
    let (api, name) = (api.clone(), escape(name));
    let samples = answer.body.lines().and_then(move |line| {
        let (api, name) = (api.clone(), name.clone());
        async move { Ok(with_traffic(&api, &name, &line).await.unwrap_or(line)) }
    });
    Ok(Response::stream("application/json", samples))
}

/// Inspects the container for each sample, since it may restart or join an overlay during the stream.
async fn with_traffic(api: &Api, name: &str, line: &[u8]) -> Option<Bytes> {
    let mut sample: Value = serde_json::from_slice(line).ok()?;
    // A sample of `one-shot` has no id.
    let path = format!("/containers/{}/json", sample["id"].as_str().unwrap_or(name));
    let container = api.dockerd.get(&path).await.ok()?;
    let cluster = api.mirror.last();
    let labels = &container["Config"]["Labels"];
    let is_task = labels[TASK_LABEL].is_string();
    let prefix = match container["HostConfig"]["NetworkMode"].as_str()? {
        "none" if is_task => "eth",
        "host" => return None,
        _ => (is_task || names_overlay(&cluster, &container)).then_some("netd")?,
    };
    let service = labels["netd.service"]
        .as_str()
        .and_then(|name| cluster.services.get(name));
    let options = service
        .iter()
        .flat_map(|info| info.service.spec.fields.network_options.values());
    let chosen: Vec<&str> = options.filter_map(|options| options.interface()).collect();
    let table = fs::read_to_string(format!("/proc/{}/net/dev", container["State"]["Pid"].as_u64()?)).ok()?;
    for (name, counters) in table.lines().filter_map(interface) {
        if name.starts_with(prefix) || chosen.contains(&name) {
            sample["networks"][name] = counters.into();
        }
    }
    Some(format!("{sample}\n").into())
}

fn interface(line: &str) -> Option<(&str, Map<String, Value>)> {
    let (name, numbers) = line.split_once(':')?;
    let numbers: Vec<&str> = numbers.split_whitespace().collect();
    let counter =
        |(key, column): (&str, usize)| Some((key.to_owned(), numbers.get(column)?.parse::<u64>().ok()?.into()));
    Some((name.trim(), COLUMNS.into_iter().map(counter).collect::<Option<_>>()?))
}
