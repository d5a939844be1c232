//! `--config-from` on engine 29, which lists no subnets of a configuration network. A proxy hides them here.

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::{fs, net::Shutdown, thread};

use anyhow::{Context, Result, ensure};
use lab::Host;
use serde_json::Value;
use tests::{containers::in_task, docker_api, in_lab};

use super::said;

fn hide_subnets(answer: &mut Value) {
    match answer {
        Value::Array(networks) => networks.iter_mut().for_each(hide_subnets),
        network if network["ConfigOnly"] == true => network["IPAM"]["Config"] = Value::Null,
        _ => {}
    }
}

/// netd's programs send one request on a connection, and its first line in one piece.
fn relay(mut client: UnixStream, dockerd: &Path) -> Result<()> {
    let (mut engine, mut start) = (UnixStream::connect(dockerd)?, [0; 4096]);
    let length = client.read(&mut start)?;
    let text = String::from_utf8_lossy(&start[..length]);
    let target = text.strip_prefix("GET ").and_then(|rest| rest.split(' ').next());
    if let Some(target) = target.filter(|target| target.contains("/networks")) {
        write!(engine, "GET {target} HTTP/1.0\r\n\r\n")?;
        let answer = io::read_to_string(engine)?;
        let (head, body) = answer.split_once("\r\n\r\n").context("no head")?;
        let mut body = body.parse()?;
        hide_subnets(&mut body);
        return Ok(write!(
            client,
            "{}\r\n\r\n{body}",
            head.lines().next().unwrap_or_default()
        )?);
    }
    engine.write_all(&start[..length])?;
    let copy =
        |mut from: &UnixStream, mut to: &UnixStream| io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Write));
    Ok(thread::scope(|scope| {
        scope.spawn(|| copy(&client, &engine));
        copy(&engine, &client)
    })?)
}

fn start_proxy(host: &Host) -> Result<()> {
    let [socket, dockerd] = ["/run/docker.sock", "/run/behind.sock"].map(|path| host.path_from_outside(path));
    fs::rename(&socket, &dockerd)?;
    let listener = UnixListener::bind(socket)?;
    thread::spawn(move || {
        while let Ok((client, _)) = listener.accept() {
            let dockerd = dockerd.clone();
            thread::spawn(move || relay(client, &dockerd));
        }
    });
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn containers_get_the_subnet_that_the_engine_does_not_list() {
    in_lab("config-from", 1, |lab| {
        docker_api::form_cluster(lab)?;
        let n1 = lab.host("n1")?;
        start_proxy(n1)?;
        for n in [1, 2] {
            n1.sh(&format!("ip link add link{n} up type bridge"))?.ok()?;
            let pool = format!("--subnet 198.19.{n}.0/24 --ip-range 198.19.{n}.32/28 --gateway 198.19.{n}.1");
            said(
                n1,
                &format!("network create --config-only {pool} -o parent=link{n} config{n}"),
            )?;
            said(
                n1,
                &format!("network create -d macvlan --scope swarm --attachable --config-from config{n} lan{n}"),
            )?;
        }
        said(
            n1,
            "service create -q --name web --no-resolve-image --network lan1 lab:1 sleep 900",
        )?;
        let task = in_task(n1, "web.1", "ip -4 address show eth0")?;
        ensure!(task.contains("198.19.1.32/24"), "{task}");

        // As after a crash of the program that made it.
        let id = said(n1, "network inspect -f {{.Id}} lan2")?;
        n1.docker(&format!(
            "network create -d macvlan --config-from config2 netd-probe-{}",
            id.trim()
        ))?
        .ok()?;
        ensure!(!said(n1, "network ls")?.contains("probe"));
        let plain = said(n1, "run --rm --network lan2 lab:1 ip -4 address show eth0")?;
        ensure!(plain.contains("198.19.2.32/24"), "{plain}");
        ensure!(!n1.docker("network ls")?.ok()?.stdout.contains("probe"));
        Ok(())
    });
}
