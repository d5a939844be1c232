//! A UDP client that keeps its socket, as WireGuard and syslog do.

use std::{
    fs::File,
    net::{SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{anyhow, ensure};
use lab::{Host, traffic::parse_answer};
use nix::sched::{CloneFlags, setns};

/// netd promises two seconds. The rest is for busy machines: without netd's help, a flow stays wrong for ever.
const LIMIT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(100);
/// Unanswered datagrams in a row after which a port counts as closed.
const CLOSED_AFTER: usize = 3;

/// Opens a UDP socket on a host, or in one of its named namespaces.
pub(super) fn bind_in(host: &Host, netns: Option<&str>, address: &str) -> anyhow::Result<UdpSocket> {
    let namespace = File::open(match netns {
        Some(name) => format!("/proc/{}/root/run/netns/{name}", host.init_pid()),
        None => format!("/proc/{}/ns/net", host.init_pid()),
    })?;
    let address: SocketAddr = address.parse()?;
    let opener = std::thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        UdpSocket::bind(address)
    });

    let socket = opener.join().map_err(|_| anyhow!("cannot enter the namespace"))??;
    socket.set_read_timeout(Some(LIMIT))?;
    Ok(socket)
}

/// Some sockets that should all reach the same task.
#[derive(Default)]
pub(super) struct KeptSockets(Vec<UdpSocket>);

impl KeptSockets {
    /// Adds a socket for each destination.
    pub(super) fn with(mut self, host: &Host, netns: Option<&str>, destinations: &[String]) -> anyhow::Result<Self> {
        for destination in destinations {
            let to: SocketAddr = destination.parse()?;
            let socket = bind_in(host, netns, if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(to)?;
            socket.set_nonblocking(true)?;
            self.0.push(socket);
        }
        Ok(self)
    }

    /// Sends a datagram from each socket, and returns the task that has answered it.
    pub(super) fn ask_tasks(&self) -> Vec<Option<String>> {
        for socket in &self.0 {
            // An error reports the refusal of an earlier datagram.
            let _ = socket.send(b"hello");
        }
        std::thread::sleep(INTERVAL);
        self.0.iter().map(read_last_answer).collect()
    }

    /// Waits until `task` answers on all sockets.
    pub(super) fn reach(&self, task: &str, after: &str) -> anyhow::Result<()> {
        self.wait_for_answers(Some(task), 1, after)
    }

    pub(super) fn reach_nobody(&self, after: &str) -> anyhow::Result<()> {
        self.wait_for_answers(None, CLOSED_AFTER, after)
    }

    fn wait_for_answers(&self, task: Option<&str>, rounds: usize, after: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut in_a_row = 0;
        while in_a_row < rounds {
            let answers = self.ask_tasks();
            if answers.iter().all(|answer| answer.as_deref() == task) {
                in_a_row += 1;
            } else {
                in_a_row = 0;
                ensure!(
                    began.elapsed() < LIMIT,
                    "after {after}: expected {task:?}, got {answers:?}"
                );
            }
        }
        println!("after {after}: {:.1?}", began.elapsed());
        Ok(())
    }
}

fn read_last_answer(socket: &UdpSocket) -> Option<String> {
    let mut buffer = [0; 256];
    let mut last = None;
    while let Ok(length) = socket.recv(&mut buffer) {
        last = parse_answer(&String::from_utf8_lossy(&buffer[..length]));
    }
    let (host_and_task, _) = last?;
    Some(host_and_task.split_once('/')?.1.to_owned())
}
