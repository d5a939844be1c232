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

const PAUSE: Duration = Duration::from_secs(1);

pub(super) fn run(daemons: &[String]) -> io::Result<()> {
    if std::process::id() != 1 {
        return Err(io::Error::other("this verb runs only as PID 1 of a lab's host"));
    }
    await_line();
    let mut running = BTreeMap::new();
    for daemon in daemons {
        running.insert(start(daemon)?, daemon);
    }
    if daemons.is_empty() {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53))?;
        std::thread::spawn(move || deny_all_names(&socket));
    }
    let startup = std::thread::spawn(await_line);
    loop {
        let Ok(status) = wait() else {
            // No child now, but a command may leave an orphan later.
            std::thread::sleep(PAUSE);
            continue;
        };
        let Some(daemon) = status.pid().and_then(|pid| running.remove(&pid)) else {
            continue;
        };
        if !startup.is_finished() {
            return Err(io::Error::other(format!("{daemon} has ended")));
        }
        if !matches!(status, WaitStatus::Exited(_, 0)) {
            std::thread::sleep(PAUSE);
            running.insert(start(daemon)?, daemon);
        }
    }
}

/// The client is the nodes' resolver. No foreign name exists in a lab, and tasks learn that at once.
fn deny_all_names(socket: &UdpSocket) {
    let mut message = [0; 512];
    while let Ok((len, asker)) = socket.recv_from(&mut message) {
        // The query becomes its own answer: QR, RA and NXDOMAIN (RFC 1035, 4.1.1).
        message[2] |= 0x80;
        message[3] = 0x83;
        let _ = socket.send_to(&message[..len], asker);
    }
}

fn await_line() {
    if !matches!(io::stdin().read_line(&mut String::new()), Ok(1..)) {
        std::process::exit(1);
    }
}

fn start(daemon: &str) -> io::Result<Pid> {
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
