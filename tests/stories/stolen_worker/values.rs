//! A confined worker has the values of its own services only. The unit tests of `cluster::redaction` mark every field.

use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    time::Duration,
};

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use serde_json::{Value, json};
use tests::{create_app_network, in_cluster, managers::http, reboot};

use super::{SOON, set_access};

/// What the socket shows of other services, from this node's view or from a manager.
const READS: [&str; 17] = [
    "status",
    "services",
    "services/broken",
    "services/broken/tasks",
    "tasks",
    "tasks/broken.1",
    "nodes",
    "nodes/n2/tasks",
    "secrets",
    "configs/note",
    "https",
    "policy",
    "volumes",
    "watch/services",
    "watch/tasks",
    "watch/task-history",
    "watch/events",
];

fn put(manager: &Host, path: &str, body: &Value) -> Result<()> {
    let method = if path.contains("/update") { "POST" } else { "PUT" };
    let (status, answer) = http(&manager.socket(), method, path, None, &body.to_string())?;
    ensure!(status == 200, "{path}: {answer}");
    Ok(())
}

/// The answer up to its end, or up to the first pause of a watch.
fn read(host: &Host, path: &str, header: &str) -> Result<String> {
    let mut stream = UnixStream::connect(host.socket())?;
    write!(stream, "GET /v1/{path} HTTP/1.0\r\n{header}\r\n")?;
    let mut answer = vec![0];
    stream.read_exact(&mut answer)?;
    if path.starts_with("watch/") {
        stream.set_read_timeout(Some(Duration::from_millis(300)))?;
    }
    let _ = stream.read_to_end(&mut answer);
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// The files of netd and netd-run that contain `text`.
pub(crate) fn files_with(host: &Host, text: &str) -> Result<String> {
    let state = host.folder().join("state").display().to_string();
    let search = r#"grep -rlsF -D skip -e "$1" "$2" /run/netd /run/netd-run || true"#;
    Ok(host.script(search, &[text, &state])?.stdout)
}

/// The answers and files of `host` that contain `text`.
fn places_with(host: &Host, text: &str) -> Result<Vec<String>> {
    let mut places = Vec::new();
    let of_others = ["netd-node: n1\r\n", "netd-node: n2\r\n"].map(|header| ("status", header));
    for (path, header) in READS.map(|path| (path, "")).into_iter().chain(of_others) {
        if read(host, path, header)?.contains(text) {
            places.push(format!("{path} {header}"));
        }
    }
    places.extend(files_with(host, text)?.lines().map(str::to_owned));
    Ok(places)
}

fn forgets(host: &Host, text: &str) -> Result<()> {
    eventually(&format!("{} to forget {text}", host.name()), SOON, || {
        let places = places_with(host, text)?;
        ensure!(places.is_empty(), "{places:?}");
        Ok(true)
    })
    .map(drop)
}

fn learns(host: &Host, text: &str) -> Result<()> {
    eventually(&format!("{} to show {text}", host.name()), SOON, || {
        Ok(read(host, "services", "")?.contains(text) && read(host, "watch/tasks", "")?.contains(text))
    })
    .map(drop)
}

fn plant_values(n1: &Host) -> Result<()> {
    let script = "for name in login word; do echo HIDDEN | netctl secret create $name -; done
        echo HIDDEN | netctl config create note -
        netctl service create broken --network app --constraint node.hostname==n2 --detach -e A=HIDDEN-first -- /HIDDEN
        netctl service update broken -e A=HIDDEN-second --detach";
    n1.script(script, &[])?;

    let options = json!({"type": "cifs", "device": "//nas/files", "o": "addr=nas,password=HIDDEN"});
    let container = json!({
        "replicas": 0, "networks": ["app"], "command": ["HIDDEN"], "env": {"A": "HIDDEN"},
        "labels": {"a": "HIDDEN"}, "annotations": {"a": "HIDDEN"}, "health": {"probe": {"command": ["HIDDEN"]}},
        "placement": {"constraints": ["node.hostname==later"]},
        "run": {
            "image": "db", "registry_secret": "login", "entrypoint": ["HIDDEN"], "container_labels": {"a": "HIDDEN"},
            "log_driver": "splunk", "log_options": {"splunk-token": "HIDDEN"},
            "secrets": [{"source": "word"}], "configs": [{"source": "note"}],
            "mounts": [{"source": "files", "target": "/files", "driver_options": options}],
        },
    });
    put(n1, "/v1/services/db?resolve_image=false", &container)
}

#[test]
fn it_learns_only_the_values_of_its_own_services() {
    in_cluster("stolen-values", 3, |lab| {
        let [n1, n2, n3] = [lab.host("n1")?, lab.host("n2")?, lab.host("n3")?];
        create_app_network(n1)?;
        let own = "service create own --network app --constraint node.hostname==n3 -e WORD=MINE -- sleep 601";
        n1.netctl(own)?.ok()?;
        let task = n3.processes("sleep 601")?;
        plant_values(n1)?;
        learns(n2, "HIDDEN")?;
        forgets(n3, "HIDDEN")?;
        ensure!(files_with(n3, "MINE")?.contains("intent"));

        let shown: Value = serde_json::from_str(&http(&n3.socket(), "GET", "/v1/services/db", None, "")?.1)?;
        let refusal = put(n1, "/v1/services/copy", &shown["spec"]).unwrap_err();
        ensure!(refusal.to_string().contains("lacks its values"), "{refusal}");
        let record = read(n3, "stacks/shop/deployment", "")?;
        ensure!(record.contains("\"confined\""), "{record}");

        for (widen, confine) in [
            ("node update n3 --access operate", "node update n3 --access read"),
            ("node promote n3", "node demote n3"),
        ] {
            n1.netctl(widen)?.ok()?;
            learns(n3, "HIDDEN")?;
            n1.netctl(confine)?.ok()?;
            forgets(n3, "HIDDEN")?;
        }
        ensure!(
            task.len() == 1 && n3.processes("sleep 601")? == task,
            "its task restarted"
        );
        set_access(n1, "default")?;

        n1.kill_netd()?;
        reboot(n3)?;
        n3.start_netd()?;
        n3.start_runner()?;
        eventually("its task to run with its variables", SOON, || {
            let pids = n3.processes("sleep 601")?;
            let environment = |pid| std::fs::read_to_string(format!("/proc/{pid}/environ")).unwrap_or_default();
            Ok(pids.into_iter().any(|pid| environment(pid).contains("WORD=MINE")))
        })?;

        n1.start_netd()?;
        eventually("the task to be removed", SOON, || {
            Ok(n1.netctl("service scale own=0")?.success())
        })?;
        eventually("its stored intent to lose the values", SOON, || {
            Ok(!files_with(n3, "MINE")?.contains("intent"))
        })
        .map(drop)
    });
}
