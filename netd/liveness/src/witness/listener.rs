//! Receives other nodes' UDP probes ("questions") on the gossip port, and sends the answers. It reads from raw sockets,
//! which do not bind the port, so that netd can start gossip again at any time.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    os::fd::AsFd,
    path::Path,
    time::Instant,
};

use kernel::{
    netns::{self, Netns},
    underlay::MarkedDatagrams,
};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::witness::{
    pulse::{self, DaemonPulse},
    wire::Nonce,
};

/// The sockets for one address family in one network namespace.
pub(crate) struct Listener {
    questions: MarkedDatagrams,
    port: u16,
    answers: UdpSocket,
}

impl Listener {
    fn open(wildcard: IpAddr, port: u16, mark: &[u8]) -> io::Result<Listener> {
        let answers = UdpSocket::bind((wildcard, 0))?;
        answers.set_nonblocking(true)?;
        Ok(Listener {
            questions: MarkedDatagrams::open(wildcard.is_ipv6(), mark)?,
            port,
            answers,
        })
    }

    fn open_in_namespace(path: &Path, port: u16, mark: &[u8]) -> io::Result<Listener> {
        let namespace = Netns::open(path).map_err(io::Error::other)?;
        netns::run_in(&namespace, || Listener::open(Ipv4Addr::UNSPECIFIED.into(), port, mark))
            .map_err(io::Error::other)?
    }
}

/// Listens for the questions that begin with `mark`, wherever the node's gossip would.
pub(crate) fn listen(pulse: &DaemonPulse, mark: &[u8]) -> Vec<Listener> {
    let ipv4 = Listener::open(Ipv4Addr::UNSPECIFIED.into(), pulse.gossip_port, mark);
    let ipv6 = Listener::open(Ipv6Addr::UNSPECIFIED.into(), pulse.gossip_port, mark);
    let in_tunnel = pulse
        .tunnel
        .iter()
        .map(|(path, port)| Listener::open_in_namespace(path, *port, mark));

    let mut listeners = Vec::new();
    for opened in in_tunnel.chain([ipv4, ipv6]) {
        match opened {
            Ok(listener) => listeners.push(listener),
            // A host may lack IPv6, or the tunnel.
            Err(e) => tracing::debug!("the witness lacks a socket: {e}"),
        }
    }
    listeners
}

/// Answers each question with the result of `answer`, for one [`pulse::INTERVAL`].
pub(crate) fn serve_one_interval(listeners: &[Listener], mut answer: impl FnMut(Nonce) -> Vec<u8>) {
    let end = Instant::now() + pulse::INTERVAL;
    while let Some(remaining) = end.checked_duration_since(Instant::now()) {
        let mut sockets = Vec::from_iter(
            listeners
                .iter()
                .map(|listener| PollFd::new(listener.questions.as_fd(), PollFlags::POLLIN)),
        );
        if poll(
            &mut sockets,
            PollTimeout::try_from(remaining).unwrap_or(PollTimeout::ZERO),
        ) == Ok(0)
        {
            return;
        }

        for listener in listeners {
            for (from, nonce) in listener.questions.read(listener.port) {
                // A lost answer does no harm, because the other node asks again.
                let _ = listener.answers.send_to(&answer(nonce), from);
            }
        }
    }
}
