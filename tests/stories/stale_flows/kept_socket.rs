//! A UDP client that keeps its socket, as WireGuard and syslog do.

use std::{
    fs::{self, File},
    net::{SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{anyhow, bail, ensure};
use lab::{Host, Lab, traffic::parse_answer};
use nix::sched::{CloneFlags, setns};

/// The time within which a client follows a change.
const PROMISE: Duration = Duration::from_secs(2);
/// The time after which a client counts as lost, even on a busy machine.
const LIMIT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(100);
/// Unanswered datagrams in a row after which a port counts as closed.
const CLOSED_AFTER: usize = 3;

/// Opens a socket on a host, or in one of its named namespaces.
pub(crate) fn open_in<T: Send + 'static>(
    host: &Host,
    netns: Option<&str>,
    address: &str,
    open: impl FnOnce(SocketAddr) -> std::io::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let namespace = File::open(match netns {
        Some(name) => format!("/proc/{}/root/run/netns/{name}", host.init_pid()),
        None => format!("/proc/{}/ns/net", host.init_pid()),
    })?;
    let address: SocketAddr = address.parse()?;
    let opener = std::thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        open(address)
    });

    Ok(opener.join().map_err(|_| anyhow!("cannot enter the namespace"))??)
}

pub(crate) fn bind_in(host: &Host, netns: Option<&str>, address: &str) -> anyhow::Result<UdpSocket> {
    let socket = open_in(host, netns, address, UdpSocket::bind)?;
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

    /// Waits until `task` has answered on all sockets.
    pub(super) fn reach(&self, task: &str, after: &str) -> anyhow::Result<()> {
        self.wait_for_answers(Some(task), after, || Ok(()))
    }

    pub(super) fn reach_nobody(&self, after: &str) -> anyhow::Result<()> {
        self.wait_for_answers(None, after, || Ok(()))
    }

    /// Waits until `task`, or nobody, answers on all sockets. Fails if that takes longer than [`PROMISE`].
    ///
    /// The time in which netd works, or waits for a CPU, depends on the machine, and only [`LIMIT`] bounds it. The
    /// promise is held against the rounds after which netd sleeps on all nodes: then it waits for a timer, or is idle.
    pub(super) fn follow_in_time(&self, lab: &Lab, task: Option<&str>, after: &str) -> anyhow::Result<()> {
        let mut idle_rounds = 0;
        self.wait_for_answers(task, after, || {
            if !lab.nodes().iter().any(is_netd_busy) {
                idle_rounds += 1;
            }
            ensure!(
                INTERVAL * idle_rounds <= PROMISE,
                "after {after}: netd has slept for {PROMISE:?}, and the clients do not reach {task:?} yet"
            );
            Ok(())
        })
    }

    /// Checks that no other task answers in the time in which netd would move a flow.
    pub(super) fn stay_with(&self, task: &str, after: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        while began.elapsed() < PROMISE {
            let answers = self.ask_tasks();
            ensure!(
                answers.iter().flatten().all(|answer| answer == task),
                "{after} moved a flow: {answers:?}"
            );
        }
        self.reach(task, after)
    }

    /// Calls `on_miss` after each round with another answer than that of `task`.
    fn wait_for_answers(
        &self,
        task: Option<&str>,
        after: &str,
        mut on_miss: impl FnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let rounds = if task.is_some() { 1 } else { CLOSED_AFTER };
        let began = Instant::now();
        let mut history = Vec::new();
        let mut in_a_row = 0;
        while in_a_row < rounds {
            let answers = self.ask_tasks();
            if answers.iter().all(|answer| answer.as_deref() == task) {
                in_a_row += 1;
                continue;
            }

            on_miss()?;
            in_a_row = 0;
            history.push((began.elapsed(), answers));
            // Rounds count instead of the clock, which also runs while the whole machine stalls.
            if INTERVAL * history.len() as u32 > LIMIT {
                history.dedup_by(|(_, later), (_, earlier)| later == earlier);
                bail!("after {after}: expected {task:?}, got {history:?}");
            }
        }
        println!("after {after}: {:.1?}", began.elapsed());
        Ok(())
    }
}

/// Whether a thread of this host's netd runs, waits for a CPU, or waits inside the kernel.
fn is_netd_busy(host: &Host) -> bool {
    let Ok(pid) = host.netd_pid() else {
        return false;
    };

    // Threads may end meanwhile.
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok())
        .any(|stat| stat.contains(") R ") || stat.contains(") D "))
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
