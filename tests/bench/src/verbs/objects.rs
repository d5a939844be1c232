//! The objects that a cluster holds while its verbs are timed, and the files that the verbs read.

use std::{fmt::Write as _, fs};

use anyhow::Result;
use serde_json::{Value, json};

use super::Cluster;

// The usual numbers.
const SERVICES: usize = 30;
/// Of networks, of secrets and of configs.
const OTHERS: usize = 20;
const WAITING_TASKS: usize = 100;
const STACK_SERVICES: usize = 6;
const STACK_NETWORKS: usize = 2;

/// Adds the usual number of objects to a cluster that has `batch` times as many, and lets the files grow alike.
pub(super) fn add(cluster: &Cluster, batch: usize) -> Result<()> {
    let size = batch + 1;
    let mut requests = Vec::new();
    let mut post = |kind: &str, body: Value| {
        let url = format!("http://docker/v1.44/{kind}/create");
        requests.push(format!(
            "unix-socket {}\nurl {url}\njson {body}\nfail-with-body\n",
            cluster.socket
        ));
    };
    for number in batch * OTHERS..size * OTHERS {
        post(
            "networks",
            json!({"Name": format!("net_{number}"), "Driver": "overlay"}),
        );
        for kind in ["secrets", "configs"] {
            post(kind, json!({"Name": format!("{kind}_{number}"), "Data": "c2VjcmV0"}));
        }
    }
    for number in batch * SERVICES..size * SERVICES {
        let task = json!({
            "ContainerSpec": {"Image": cluster.image, "Env": [format!("NUMBER={number}")]},
            "Networks": [{"Target": format!("net_{}", number * OTHERS / SERVICES)}],
        });
        let mode = json!({"Replicated": {"Replicas": 0}});
        post(
            "services",
            json!({"Name": format!("service_{number}"), "TaskTemplate": task, "Mode": mode}),
        );
    }

    let folder = cluster.lab.folder();
    fs::write(folder.join("objects.curl"), requests.join("next\n"))?;
    fs::write(folder.join("stack.yaml"), stack_file(&cluster.image, size)?)?;
    fs::write(folder.join("data"), "setting = value\n".repeat(100 * size))?;

    let replicas = WAITING_TASKS * size;
    let waiting = if batch == 0 {
        format!("create -d --name waiting --constraint node.labels.absent==yes --replicas {replicas} $IMAGE sleep 1d")
    } else {
        format!("scale -d waiting={replicas}")
    };
    let script = format!("curl -sS --fail-early -K objects.curl; docker service {waiting}");
    cluster.run("n1", &script, size, "")
}

/// A stack without tasks, whose containers would cost both clusters the same, and hide the rest.
fn stack_file(image: &str, size: usize) -> Result<String> {
    let networks = STACK_NETWORKS * size;
    let mut file = String::from("services:\n");
    for number in 0..STACK_SERVICES * size {
        let network = number % networks;
        writeln!(
            file,
            "  app{number}:
    image: {image}
    command: [sleep, 1d]
    stop_signal: SIGKILL
    environment: {{ROLE: app{number}, TIER: '${{TIER:-test}}'}}
    networks: [tier{network}]
    configs: [settings]
    deploy: {{replicas: 0, labels: {{team: shop}}, resources: {{limits: {{memory: 64M}}}}}}"
        )?;
    }
    file.push_str("configs:\n  settings: {file: data}\nnetworks:\n");
    for number in 0..networks {
        writeln!(file, "  tier{number}: {{}}")?;
    }
    Ok(file)
}
