//! PID 1 of a lab's host: reaps orphans, and restarts daemons that failed.
//!
//! `netctl lab up` writes two lines to standard input: when the host has its network, and when the lab is complete. If
//! the input ends before that, so does the host. An interrupted start thus leaves no process behind.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::{Ipv4Addr, UdpSocket},
    process::{Command, Stdio},
    time::Duration,
};

use nix::{
    sys::wait::{WaitStatus, wait},
    unistd::Pid,
};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const DNS_PORT: u16 = 53;
/// Flags in the third and fourth byte of a DNS header (RFC 1035, 4.1.1).
const DNS_RESPONSE: u8 = 0x80;
const DNS_RECURSION_AVAILABLE: u8 = 0x80;
const DNS_NXDOMAIN: u8 = 3;

/// Keeps `daemons` running. Without any, this host is the lab's client, and serves as the nodes' DNS
/// resolver.
pub(super) fn run(daemons: &[String]) -> io::Result<()> {
    if std::process::id() != 1 {
        return Err(io::Error::other("this verb runs only as PID 1 of a lab's host"));
    }
    read_line_or_exit();

    let mut running = BTreeMap::new();
    for daemon in daemons {
        running.insert(spawn_daemon(daemon)?, daemon);
    }
    if daemons.is_empty() {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, DNS_PORT))?;
        std::thread::spawn(move || deny_all_names(&socket));
    }

    // Until the second line arrives, the lab is still starting, and any exit of a daemon is fatal.
    let startup = std::thread::spawn(read_line_or_exit);
    loop {
        let Ok(status) = wait() else {
            // No child now, but a command may leave an orphan later.
            std::thread::sleep(RETRY_DELAY);
            continue;
        };
        let Some(daemon) = status.pid().and_then(|pid| running.remove(&pid)) else {
            continue;
        };

        if !startup.is_finished() {
            return Err(io::Error::other(format!("{daemon} has ended")));
        }
        if !matches!(status, WaitStatus::Exited(_, 0)) {
            std::thread::sleep(RETRY_DELAY);
            running.insert(spawn_daemon(daemon)?, daemon);
        }
    }
}

/// Answers every query with NXDOMAIN. No outside name exists in a lab, and tasks learn that without a
/// timeout.
fn deny_all_names(socket: &UdpSocket) {
    let mut message = [0; 512];
    while let Ok((len, sender)) = socket.recv_from(&mut message) {
        // The query becomes its own response.
        message[2] |= DNS_RESPONSE;
        message[3] = DNS_RECURSION_AVAILABLE | DNS_NXDOMAIN;
        let _ = socket.send_to(&message[..len], sender);
    }
}

fn read_line_or_exit() {
    if !matches!(io::stdin().read_line(&mut String::new()), Ok(1..)) {
        std::process::exit(1);
    }
}

fn spawn_daemon(daemon: &str) -> io::Result<Pid> {
    let log = File::options()
        .create(true)
        .append(true)
        .open(format!("/run/{daemon}.log"))?;
    let child = Command::new(daemon)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn();
    let child = child.map_err(|e| io::Error::other(format!("cannot start {daemon}: {e}; install it beside netctl")))?;
    Ok(Pid::from_raw(child.id().cast_signed()))
}
