//! SIGKILL and a new start for netd, on the ingress node and on the node behind it (P1, P2).

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::{eventually, traffic::parse_answer};
use model::api::NodeHealth;
use tests::load::Datagrams;
use tests::status;

use super::scene::{ANSWER_LIMIT, FLOWS, PUBLISHED_PORT, Scene, both_tasks_answer};

const REJOIN_LIMIT: Duration = Duration::from_secs(40);

pub(super) fn traffic_goes_on(scene: &Scene<'_>) -> Result<()> {
    let to = scene.n1.at(PUBLISHED_PORT);
    let connections = connect_to_both_tasks(scene, to.parse()?)?;
    let old_and_new_flows_work = || {
        for (task, connection) in &connections {
            ask(connection).with_context(|| format!("asking {task} on a connection from before the kill"))?;
        }
        both_tasks_answer(scene.client, None, &to)
    };
    let datagrams = Datagrams::start_with_timeout(scene.client, "kill", &to, 200, 6, ANSWER_LIMIT)?;
    for node in scene.lab.nodes() {
        let name = node.name();
        node.kill_netd()?;
        for peer in scene.lab.nodes().iter().filter(|peer| peer.name() != name) {
            eventually("the peer to miss netd", REJOIN_LIMIT, || {
                Ok(tests::inspect_node(peer, name)?.health == NodeHealth::DaemonDown)
            })?;
            peer.suspects_nobody(REJOIN_LIMIT)?;
        }
        old_and_new_flows_work().with_context(|| format!("without netd on {name}"))?;
        node.start_netd()?;
        for member in scene.lab.nodes() {
            member.sees_ready(2, REJOIN_LIMIT)?;
            member.suspects_nobody(REJOIN_LIMIT)?;
        }
        old_and_new_flows_work().with_context(|| format!("after the new start on {name}"))?;
        let writes = status(node)?.writes;
        ensure!(
            writes.runs > 0 && writes.total == 0,
            "netd on {name} did not adopt the kernel's state as it was: {writes:?}"
        );
    }
    datagrams.unharmed("the kills")
}

/// A connection of the client to each task, by the task's name.
fn connect_to_both_tasks(scene: &Scene<'_>, to: SocketAddr) -> Result<BTreeMap<String, TcpStream>> {
    let mut connections = BTreeMap::new();
    for _ in 0..FLOWS {
        let connect = move || TcpStream::connect_timeout(&to, ANSWER_LIMIT);
        let connection = scene.client.in_network(connect)?;
        connection.set_read_timeout(Some(ANSWER_LIMIT))?;
        connections.insert(ask(&connection)?, connection);
        if connections.len() == 2 {
            return Ok(connections);
        }
    }
    bail!("{FLOWS} connections to {to} reached only {:?}", connections.keys())
}

/// Returns the name of the task that answers.
fn ask(mut connection: &TcpStream) -> Result<String> {
    connection.write_all(b"WHO\n")?;
    let mut line = String::new();
    BufReader::new(connection).read_line(&mut line)?;
    let (task, _) = parse_answer(&line).with_context(|| format!("{line:?} is no answer"))?;
    Ok(task)
}
