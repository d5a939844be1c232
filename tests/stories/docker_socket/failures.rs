//! Clients and daemons that go away in the middle of a call.

use std::io::{Read, Write};

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually};
use serde_json::json;
use tests::docker_api::{SOCKET, connect, form_cluster, get, request};
use tests::in_lab;

use super::{LIMIT, refuses, said, says, spawn};

/// Holds the socket `$1` as systemd does, and starts the program again whenever it ends.
const ACTIVATE: &str = r#"
import os, socket, sys
held = socket.socket(socket.AF_UNIX)
held.bind(sys.argv[1])
held.listen()
os.dup2(held.fileno(), 3)
os.set_inheritable(3, True)
while True:
    os.system("echo $$ > /run/api.pid; LISTEN_FDS=1 LISTEN_PID=$$ exec netd-docker-api")
"#;

/// Fills the socket `$1`, and prints the answer to one more connection.
const FILL: &str = r#"
import resource, socket, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
held = [socket.socket(socket.AF_UNIX) for _ in range(2049)]
for each in held:
    each.connect(sys.argv[1])
print(held[-1].recv(200))
"#;

#[test]
#[ignore = "lane docker"]
fn cut_calls_leak_nothing_and_lose_nothing() {
    in_lab("docker-cut", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.configure_docker(json!({"live-restore": true}))?;
        form_cluster(lab)?;
        said(n1, "run -d --name box --network none lab:1 tail -f /etc/group")?;
        cut_at_every_byte(n1).context("cut streams")?;
        service_in_a_url(n1).context("a service in a URL")?;
        restarts(n1).context("restarts")?;
        past_events(n1).context("past events")?;
        activation(n1).context("socket activation")
    });
}

fn descriptors(n1: &Host) -> Result<usize> {
    Ok(std::fs::read_dir(format!("/proc/{}/fd", n1.docker_api_pid()?))?.count())
}

fn cut_at_every_byte(n1: &Host) -> Result<()> {
    get(n1, "/nodes")?;
    let before = descriptors(n1)?;
    let upgrade = "Connection: Upgrade\r\nUpgrade: tcp\r\n\r\nearly";
    let chunked = "Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n";
    for (start, rest, last) in [
        ("POST /containers/box/attach?stream=1&logs=1&stdout=1", upgrade, "root:"),
        ("GET /containers/box/logs?follow=1&stdout=1", "\r\n", "root:"),
        ("POST /v1.41/containers/box/wait", "\r\n", "\r\n\r\n"),
        ("GET /events?since=1", "\r\n", "Action"),
        ("PUT /containers/none/archive?path=/", chunked, "No such"),
        ("POST /nodes/n1/update?version=1", chunked, "invalid Role"),
    ] {
        let text = format!("{start} HTTP/1.1\r\n{rest}");
        for cut in 0..=text.len() {
            connect(n1)?.write_all(&text.as_bytes()[..cut])?;
        }
        let mut answer = Vec::new();
        while !String::from_utf8_lossy(&answer).contains(last) {
            answer.push(0);
            let mut socket = connect(n1)?;
            socket.write_all(text.as_bytes())?;
            socket.read_exact(&mut answer).context(start)?;
        }
    }
    descriptors_return_to(n1, before)?;
    ensure!(
        n1.run(&["python3", "-c", FILL, SOCKET])?
            .ok()?
            .stdout
            .contains("HTTP/1.1 503")
    );
    descriptors_return_to(n1, before)
}

fn descriptors_return_to(n1: &Host, before: usize) -> Result<()> {
    eventually("the descriptors to close", LIMIT, || {
        let now = descriptors(n1)?;
        ensure!(now <= before, "{now} are open, {before} were");
        Ok(true)
    })
    .map(drop)
}

fn service_in_a_url(n1: &Host) -> Result<()> {
    said(
        n1,
        "service create -d --no-resolve-image --name web --replicas 0 lab:1 true",
    )?;
    let service = get(n1, "/services/web")?;
    let (mut spec, version) = (service["Spec"].clone(), &service["Version"]["Index"]);
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!([format!("A={}", "/".repeat(35_000))]);
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("lab:2");
    let target = format!(
        "/services/web/update?Env=A%3D{}&version={version}",
        "%2F".repeat(35_000)
    );
    let answer = request(n1, "POST", &target, Some(&spec))?;
    ensure!(answer.0 == 200, "{answer:?}");
    ensure!(get(n1, "/services/web")?["Spec"] == spec);
    Ok(())
}

fn restarts(n1: &Host) -> Result<()> {
    let mut events = spawn(n1, "events", "events --since 1")?;
    let mut logs = spawn(n1, "logs", "logs -f box")?;
    events.line("image.new=lab:2, image.old=lab:1, name=web", LIMIT)?;
    logs.line("root:", LIMIT)?;

    n1.kill_dockerd()?;
    ensure!(logs.wait(LIMIT)?.all().contains("unexpected EOF"), "the cut must show");
    refuses(n1, "ps", "cannot reach dockerd")?;
    said(n1, "version")?;
    says(n1, "node ls --format {{.Hostname}},{{.Self}}", "n1,true")?;
    said(n1, "node update --availability pause n1")?;
    events.line("availability.new=pause, availability.old=active, name=n1", LIMIT)?;
    n1.start_docker()?;
    said(n1, "volume create first")?;
    events.line("volume create first", LIMIT)?;

    n1.kill_netd()?;
    refuses(n1, "node ls", "cannot reach netd")?;
    says(n1, "ps --format {{.Names}}", "box")?;
    n1.start_netd()?;
    n1.netctl("network create second")?.ok()?;
    events.line("name=second", LIMIT)?;
    said(n1, "volume create third")?;
    events.line("volume create third", LIMIT)?;
    for once in ["container start", "service create", "volume create first"] {
        ensure!(
            events.output().matches(once).count() == 1,
            "{once}: {}",
            events.output()
        );
    }
    Ok(())
}

fn past_events(n1: &Host) -> Result<()> {
    let past = "events --until 1s --format {{.Type}} -f event=create";
    eventually("the events to be past", LIMIT, || {
        let labelled = format!("{past} -f label=driver=local");
        says(n1, &labelled, "volume\nvolume").map(|()| true)
    })?;
    let all = said(n1, past)?;
    ensure!(
        all.starts_with("service\n") && all.contains("volume\nnetwork\nvolume"),
        "{all}"
    );
    says(n1, &format!("{past} -f scope=swarm"), "service\nnetwork")?;
    says(n1, &format!("{past} -f service=we"), "service")
}

/// A bind mount holds the socket's inode, as a container does.
fn activation(n1: &Host) -> Result<()> {
    n1.kill_docker_api()?;
    n1.run(&["rm", SOCKET])?.ok()?;
    let mut holder = n1.spawn("activated", &["python3", "-c", ACTIVATE, SOCKET])?;
    holder.line("ready on", LIMIT)?;
    let script = "touch /run/bound; mount --bind $1 /run/bound; pid=$(cat /run/api.pid); kill -9 $pid
        while test -e /proc/$pid; do sleep 0.05; done
        docker -H unix:///run/bound node ls";
    n1.script(script, &[SOCKET]).map(drop)
}
