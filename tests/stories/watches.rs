//! Lists in pages, and watches that resume, on a manager and on a worker.

use std::{
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    time::Duration,
};

use anyhow::{Context, ensure};
use lab::{Host, eventually, until};
use serde_json::{Value, json};
use tests::{create_app_network, in_cluster, managers::http_within};

const LIMIT: Duration = Duration::from_secs(30);

/// The answer to a GET, a JSON line at a time.
struct Reply {
    head: String,
    body: BufReader<UnixStream>,
    /// Of the last line.
    position: String,
}

/// HTTP/1.0 has no chunks to decode.
fn get(host: &Host, path: &str, status: u16) -> anyhow::Result<Reply> {
    let mut stream = UnixStream::connect(host.socket())?;
    stream.set_read_timeout(Some(LIMIT))?;
    write!(stream, "GET /v1/{path} HTTP/1.0\r\n\r\n")?;
    let mut reply = Reply {
        head: String::new(),
        body: BufReader::new(stream),
        position: String::new(),
    };
    while reply.body.read_line(&mut reply.head)? > 2 {}
    ensure!(
        reply.head.starts_with(&format!("HTTP/1.0 {status}")),
        "{path}: {:?} {}",
        reply.line(),
        reply.head
    );
    Ok(reply)
}

impl Reply {
    fn header(&self, name: &str) -> Option<&str> {
        self.head
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn line(&mut self) -> anyhow::Result<Value> {
        let mut text = String::new();
        self.body.read_line(&mut text)?;
        let line: Value = serde_json::from_str(&text)?;
        self.position = word(&line["position"]);
        Ok(line)
    }

    /// Reads exactly these lines, each as `TYPE KEY`.
    fn has(&mut self, lines: &[&str]) -> anyhow::Result<()> {
        for want in lines {
            let line = self.line().with_context(|| format!("awaiting {want} of {lines:?}"))?;
            let got = format!("{} {}", word(&line["type"]), word(&line["key"]));
            ensure!(got.trim() == *want, "instead of {want} of {lines:?}: {line}");
        }
        Ok(())
    }

    /// Skips lines until one about `key` has `value` at a JSON pointer.
    fn reaches(&mut self, key: &str, pointer: &str, value: &str) -> anyhow::Result<()> {
        loop {
            let line = self.line().with_context(|| format!("awaiting {key} with {value}"))?;
            if line["key"] == key && line.pointer(pointer).is_some_and(|v| v == value) {
                return Ok(());
            }
        }
    }
}

fn word(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Watches once the node can serve it.
fn watch(host: &Host, what: &str) -> anyhow::Result<Reply> {
    Ok(until(what, LIMIT, || get(host, &format!("watch/{what}"), 200).map(Some))?.0)
}

fn refused(host: &Host, position: &str, status: u16, reason: &str) -> anyhow::Result<()> {
    let mut reply = get(host, &format!("watch/services?resume={position}"), status)?;
    let error = reply.line()?;
    ensure!(
        error["reason"] == reason && reply.header("content-type") == Some("application/json"),
        "{error}"
    );
    Ok(())
}

fn change(host: &Host, method: &str, path: &str, body: &str) -> anyhow::Result<()> {
    let (status, answer) = http_within(LIMIT, &host.socket(), method, &format!("/v1/{path}"), None, body)?;
    ensure!(status == 200, "{method} {path}: {answer}");
    Ok(())
}

fn create(host: &Host, name: &str, tier: &str) -> anyhow::Result<()> {
    let spec = json!({ "networks": ["app"], "labels": { "tier": tier } });
    change(host, "PUT", &format!("services/{name}"), &spec.to_string())
}

/// Follows `netd-next`. `want` has one field of each object, and `|` between pages.
fn pages_are(host: &Host, list: &str, field: &str, want: &str) -> anyhow::Result<()> {
    let (mut pages, mut path) = (Vec::new(), Some(list.to_owned()));
    while let Some(now) = path {
        let mut reply = get(host, &now, 200)?;
        let page: Vec<Value> = serde_json::from_value(reply.line()?)?;
        pages.push(page.iter().map(|o| word(&o[field])).collect::<Vec<_>>().join(" "));
        ensure!(reply.header("netd-position").is_some(), "{now}: {}", reply.head);
        path = reply.header("netd-next").map(|next| format!("{list}&after={next}"));
    }
    ensure!(pages.join("|") == want, "{list}: {pages:?}");
    Ok(())
}

#[test]
fn lists_and_watches() {
    in_cluster("watches", 2, |lab| {
        // A confined worker sees no labels of other nodes' services.
        lab.trust_workers()?;
        let (manager, worker) = (lab.host("n1")?, lab.host("n2")?);
        // The history of a node begins once it has applied its first plan, and this waits for that.
        worker.netctl("events --no-follow")?.ok()?;
        create_app_network(manager)?;
        lists_have_pages(manager, worker).context("pages")?;
        a_watch_continues_a_list(manager, worker).context("list, then watch")?;
        a_worker_follows_tasks(manager, worker).context("tasks")?;
        watches_resume_after_kill(manager, worker).context("restarts")?;
        an_older_view_is_held_back(manager, worker).context("older view")?;
        events_have_a_history(manager, worker).context("events")?;
        lost_positions_are_gone(manager, worker).context("410")
    });
}

fn lists_have_pages(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    for (name, tier) in [("a", "db"), ("b", "web"), ("c", "db"), ("d", "web")] {
        create(manager, name, tier)?;
    }
    manager.netctl("network create back")?.ok()?;
    for host in [manager, worker] {
        pages_are(host, "services?limit=2", "name", "a b|c d")?;
        pages_are(host, "services?limit=1&label=tier=db", "name", "a|c")?;
        pages_are(host, "services?after=bb", "name", "c d")?;
        pages_are(host, "networks?limit=1", "name", "app|back|default")?;
        pages_are(host, "nodes?limit=1", "hostname", "n1|n2")?;
    }
    for list in ["services", "networks", "nodes", "tasks", "endpoints", "watch/services"] {
        for bad in ["limit=0", "limt=1", "after=%2F", "label==x", "resume=x"] {
            get(worker, &format!("{list}?{bad}"), 400)?;
        }
    }
    Ok(())
}

fn a_watch_continues_a_list(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let list = get(worker, "services?label=tier=db", 200)?;
    create(manager, "e", "db")?;
    create(manager, "f", "web")?;
    eventually("f", LIMIT, || Ok(get(worker, "services/f", 200).is_ok()))?;
    let position = list.header("netd-position").context("no position")?;
    let mut services = watch(worker, &format!("services?label=tier=db&resume={position}"))?;
    services.has(&["put e", "synced"])?;
    manager.netctl("service update e --label-add tier=web -d")?.ok()?;
    services.has(&["remove e"])?;

    let mut nodes = watch(worker, "nodes?label=zone")?;
    change(manager, "POST", "nodes/@1", r#"{"labels":{"zone":"a"}}"#)?;
    nodes.has(&["reset", "synced", "put 1"])?;
    pages_are(worker, "nodes?label=!zone", "hostname", "n2")?;
    let former = get(worker, "watch?resource=nodes&resume=7", 200)?.line()?;
    ensure!(former == json!({ "nodes": { "1": "ready", "2": "ready" } }), "{former}");
    Ok(())
}

fn a_worker_follows_tasks(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let (mut tasks, mut endpoints) = (watch(worker, "tasks?label=job")?, watch(worker, "endpoints?label=job")?);
    let flags = "--network app --replicas 3 --label job=1 --constraint node.role==manager";
    manager
        .netctl(&format!("service create job {flags} -- sleep 600"))?
        .ok()?;
    tasks.reaches("job.3@1", "/object/state", "running")?;
    endpoints.reaches("job.3@1", "/object/state", "ready")?;
    for (host, list) in [(manager, "endpoints"), (manager, "tasks"), (worker, "tasks")] {
        pages_are(host, &format!("{list}?limit=2&label=job"), "id", "job.1 job.2|job.3")?;
        pages_are(host, &format!("{list}?label=!job"), "id", "")?;
    }
    manager.netctl("service scale job=2 -d")?.ok()?;
    tasks.reaches("job.3@1", "/type", "remove")?;
    endpoints.reaches("job.3@1", "/type", "remove")
}

fn watches_resume_after_kill(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let (mut services, mut networks) = (watch(worker, "services?label=tier=db")?, watch(worker, "networks")?);
    services.has(&["reset", "put a", "put c", "synced"])?;
    networks.has(&["reset", "put app", "put back", "put default", "synced"])?;
    worker.kill_netd()?;
    change(manager, "DELETE", "networks/back", "")?;
    change(manager, "DELETE", "services/a", "")?;
    create(manager, "g", "db")?;
    worker.start_netd()?;
    eventually("g", LIMIT, || Ok(get(worker, "services/g", 200).is_ok()))?;
    watch(worker, &format!("services?resume={}", services.position))?.has(&["remove a", "put g", "synced"])?;
    watch(worker, &format!("networks?resume={}", networks.position))?.has(&["remove back", "synced"])
}

/// The worker's disk lacks a change that a watcher has seen, as after a kill right behind that change.
fn an_older_view_is_held_back(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let state = worker.folder().join("state");
    let older = std::fs::read(state.join("intent.json"))?;
    let (mut services, mut tasks) = (watch(worker, "services")?, watch(worker, "tasks")?);
    tasks.has(&["reset", "put job.1@1", "put job.2@1", "synced"])?;
    create(manager, "h", "db")?;
    services.reaches("h", "/type", "put")?;
    worker.kill_netd()?;
    manager.kill_netd()?;
    std::fs::write(state.join("intent.json"), older)?;
    std::fs::write(state.join("intent-changes.json"), "")?;
    worker.start_netd()?;
    refused(worker, &services.position, 503, "behind")?;
    // Without its runner, the restarted leader gets no reports of these tasks. They must keep their state.
    manager.kill_runner()?;
    manager.start_netd()?;
    watch(worker, &format!("services?resume={}", services.position))?.has(&["synced"])?;
    watch(worker, &format!("tasks?resume={}", tasks.position))?.has(&["synced"])?;
    manager.start_runner()
}

fn events_have_a_history(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let history = worker.netctl("events --no-follow")?.ok()?.stdout;
    for event in [
        "network app created",
        "service e updated",
        "node n1@1 updated",
        "task job.3@1 removed",
        "endpoint job.3@1 removed",
    ] {
        ensure!(history.contains(event), "no {event} in {history}");
    }
    ensure!(history.matches("service c created").count() == 1, "{history}");
    let mut follower = worker.spawn("events", &["netctl", "events", "--since", "1h", "--label", "tier=db"])?;
    follower.line("service c created", LIMIT)?;
    change(manager, "DELETE", "services/c", "")?;
    follower.line("service c removed", LIMIT)?;
    ensure!(!follower.output().contains("service b "), "{}", follower.output());
    Ok(())
}

fn lost_positions_are_gone(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let (on_manager, on_worker) = (get(manager, "services", 200)?, get(worker, "services", 200)?);
    let [on_manager, on_worker] =
        [&on_manager, &on_worker].map(|list| list.header("netd-position").unwrap_or_default());
    refused(worker, on_manager, 410, "unknown_position")?;
    let mut nodes = watch(manager, "nodes")?;
    worker.netctl("cluster leave")?.ok()?;
    nodes.reaches("2", "/type", "remove")?;
    worker.init_cluster()?;
    refused(worker, on_worker, 410, "other_cluster")?;

    let large = json!({ "networks": ["app"], "env": { "FILL": "x".repeat(60_000) } }).to_string();
    for n in 0..72 {
        change(manager, "PUT", &format!("services/large{n}"), &large)?;
    }
    refused(manager, on_manager, 410, "position_too_old")
}
