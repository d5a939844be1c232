//! Receives questions on gossip's port. Raw sockets leave the port free for gossip's return.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    os::fd::AsFd,
    time::Instant,
};

use kernel::{
    netns::{self, Netns},
    underlay::MarkedDatagrams,
};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::{
    pulse::{self, DaemonPulse},
    wire::Nonce,
};

pub(crate) struct Listener {
    questions: MarkedDatagrams,
    port: u16,
    answers: UdpSocket,
}

/// Listens for the questions that begin with `mark`, wherever the node's gossip would.
pub(crate) fn listen(pulse: &DaemonPulse, mark: &[u8]) -> Vec<Listener> {
    let open = |any: IpAddr, port| -> io::Result<Listener> {
        let answers = UdpSocket::bind((any, 0))?;
        answers.set_nonblocking(true)?;
        Ok(Listener {
            questions: MarkedDatagrams::open(any.is_ipv6(), mark)?,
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

/// Answers each question with the result of `answer`, for one [`pulse::INTERVAL`].
pub(crate) fn serve_one_interval(listeners: &[Listener], mut answer: impl FnMut(Nonce) -> Vec<u8>) {
    let end = Instant::now() + pulse::INTERVAL;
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
                // The node asks again.
                let _ = listener.answers.send_to(&answer(nonce), from);
            }
        }
    }
}
