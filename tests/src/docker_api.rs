//! Steps for clusters that Docker's clients reach through netd-docker-api.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Engine, Host, Lab, Output};
use serde_json::Value;

pub const SOCKET: &str = "/run/netd/docker.sock";

/// Starts Docker and all of netd's programs on every node, but forms no cluster.
pub fn start_daemons(lab: &Lab) -> Result<()> {
    start_docker_side(lab)?;
    for node in lab.nodes() {
        node.start_netd()?;
        node.start_runner()?;
    }
    Ok(())
}

/// Like [`start_daemons`], with a cluster whose only manager is the first node.
pub fn form_cluster(lab: &Lab) -> Result<()> {
    start_docker_side(lab)?;
    lab.form_cluster()?;
    // The answer waits until the mirror has the cluster.
    lab.nodes().iter().try_for_each(|node| get(node, "/info").map(drop))
}

fn start_docker_side(lab: &Lab) -> Result<()> {
    lab.start_docker()?;
    for node in lab.nodes() {
        node.sh("netd-run setup-docker")?.ok()?;
        node.start_docker_driver()?;
        node.start_docker_api()?;
    }
    Ok(())
}

/// The release of the `docker` command: 28, unless `NETD_LAB_DOCKER_CLIENT` is 20.
pub fn client() -> Result<Engine> {
    Engine::of_variable("NETD_LAB_DOCKER_CLIENT", Engine::V28)
}

/// The start of a command line that reaches [`SOCKET`].
pub fn command(client: Engine) -> Result<String> {
    Ok(format!("{}/docker -H unix://{SOCKET}", client.programs()?.display()))
}

/// Runs the `docker` command against [`SOCKET`] with the words of `line`.
pub fn docker(host: &Host, line: &str) -> Result<Output> {
    host.sh(&format!("{} {line}", command(client()?)?))
}

pub fn docker_with(host: &Host, client: Engine, args: &[&str]) -> Result<Output> {
    let command = command(client)?;
    host.run(&command.split(' ').chain(args.iter().copied()).collect::<Vec<_>>())
}

/// One of the two commands that deploy stacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    Netctl,
    Docker,
}

impl Tool {
    pub fn run(self, manager: &Host, line: &str) -> Result<Output> {
        match self {
            Tool::Netctl => manager.netctl(line),
            Tool::Docker => docker(manager, line),
        }
    }

    /// Deploys `file` with the nodes' own images, and does not wait for its tasks. A refusal is in the output.
    pub fn deploy(self, manager: &Host, stack: &str, file: &impl ToString, flags: &str) -> Result<Output> {
        std::fs::write(manager.path_from_outside("/run/stack.yml"), file.to_string())?;
        let line = format!("stack deploy -c /run/stack.yml --detach=true --resolve-image never {flags} {stack}");
        self.run(manager, &line)
    }
}

pub fn connect(host: &Host) -> Result<UnixStream> {
    let socket = UnixStream::connect(host.path_from_outside(SOCKET))?;
    socket.set_read_timeout(Some(Duration::from_secs(90)))?;
    Ok(socket)
}

/// Returns the status and the body. A body that is no JSON becomes a string.
pub fn request(host: &Host, method: &str, target: &str, body: Option<&Value>) -> Result<(u16, Value)> {
    let body = body.map(Value::to_string).unwrap_or_default();
    let headers = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
    let (mut socket, mut answer) = (connect(host)?, Vec::new());
    socket.write_all(format!("{method} {target} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())?;
    socket.read_to_end(&mut answer)?;
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n").context("the answer has no head")?;
    let status = head.split(' ').nth(1).context("the answer has no status")?.parse()?;
    Ok((status, serde_json::from_str(body).unwrap_or_else(|_| body.into())))
}

/// Fails unless the status is 200.
pub fn get(host: &Host, target: &str) -> Result<Value> {
    let (status, body) = request(host, "GET", target, None)?;
    ensure!(status == 200, "GET {target:.200}: {status} {body}");
    Ok(body)
}
