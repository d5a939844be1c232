//! Answers on gossip's port while netd's pulse is missing. Raw sockets leave the port free for netd's return.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    os::fd::AsFd,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use kernel::{
    netns::{self, Netns},
    underlay::MarkedDatagrams,
};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::{
    pulse::{self, DaemonPulse, PulseReader},
    wire::{self, Answer},
};

/// Every node asks twice in this time.
const FAREWELL: Duration = Duration::from_millis(2200);

#[derive(Debug, Default)]
struct Flags {
    was_asked: AtomicBool,
    is_stopping: AtomicBool,
}

/// It has a thread of its own, so that a busy netd-run still answers.
#[derive(Debug)]
pub struct Witness(Arc<Flags>);

impl Witness {
    /// `observe` describes the tasks, at most once a second. Fails without the right to open raw sockets.
    pub fn start(folder: &Path, observe: impl Fn() -> Answer + Send + 'static) -> io::Result<Witness> {
        MarkedDatagrams::open(false, &[])?;
        let (mut daemon, flags) = (PulseReader::<DaemonPulse>::new(folder), Arc::<Flags>::default());
        let witness = Witness(flags.clone());
        thread::Builder::new().name("witness".to_owned()).spawn(move || {
            let mut listeners = Vec::new();
            loop {
                match daemon.read() {
                    Some((pulse, 1..)) if listeners.is_empty() => listeners = listen(pulse),
                    Some((_, 1..)) => {}
                    _ => {
                        listeners.clear();
                        flags.was_asked.store(false, Ordering::Relaxed);
                    }
                }
                serve_one_interval(&listeners, &flags, &observe);
            }
        })?;
        Ok(witness)
    }

    /// Tells the nodes that ask that the coming silence is no death. Returns how long the program must stay for that.
    pub fn take_leave(&self) -> Duration {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        if self.0.was_asked.load(Ordering::Relaxed) {
            FAREWELL
        } else {
            Duration::ZERO
        }
    }
}

struct Listener {
    questions: MarkedDatagrams,
    port: u16,
    answers: UdpSocket,
}

fn listen(pulse: &DaemonPulse) -> Vec<Listener> {
    let mark = wire::mark(&pulse.cluster, pulse.node);
    let open = |any: IpAddr, port| -> io::Result<Listener> {
        let answers = UdpSocket::bind((any, 0))?;
        answers.set_nonblocking(true)?;
        Ok(Listener {
            questions: MarkedDatagrams::open(any.is_ipv6(), &mark)?,
            port,
            answers,
        })
    };
    let in_tunnel = pulse.tunnel.iter().map(|(path, port)| {
        let namespace = Netns::open(path).map_err(io::Error::other)?;
        netns::run_in(&namespace, || open(Ipv4Addr::UNSPECIFIED.into(), *port)).map_err(io::Error::other)?
    });
    let on_host = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].map(|any| open(any, pulse.gossip_port));
    // A host may lack IPv6, or the tunnel.
    let all = in_tunnel.chain(on_host);
    all.filter_map(|opened| {
        opened
            .inspect_err(|e| tracing::debug!("the witness lacks a socket: {e}"))
            .ok()
    })
    .collect()
}

fn serve_one_interval(listeners: &[Listener], flags: &Flags, observe: impl Fn() -> Answer) {
    let end = Instant::now() + pulse::INTERVAL;
    let mut answer = None;
    while let Some(left) = end.checked_duration_since(Instant::now()) {
        let mut sockets = Vec::from_iter(
            listeners
                .iter()
                .map(|l| PollFd::new(l.questions.as_fd(), PollFlags::POLLIN)),
        );
        if poll(&mut sockets, PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO)) == Ok(0) {
            return;
        }
        for listener in listeners {
            for (from, nonce) in listener.questions.read(listener.port) {
                flags.was_asked.store(true, Ordering::Relaxed);
                let answer = answer.get_or_insert_with(&observe);
                answer.is_last = flags.is_stopping.load(Ordering::Relaxed);
                // The node asks again.
                let _ = listener.answers.send_to(&answer.encode(nonce), from);
            }
        }
    }
}
