//! The ports on which an endpoint with an IPv6 address listens for IPv4 alone. Nodes translate IPv6 clients of these.

use std::ops::RangeInclusive;

use crate::Proto;

const PROTOCOLS: [Proto; 3] = [Proto::Tcp, Proto::Udp, Proto::Sctp];
/// The largest row must still fit into one datagram. A run takes five bytes.
const MAX_RUNS: usize = 16;

/// Up to 16 runs of consecutive ports, each with its protocol.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ipv4Ports(Vec<(Proto, RangeInclusive<u16>)>);

impl Ipv4Ports {
    /// Every port of every protocol.
    pub fn all() -> Self {
        Ipv4Ports(PROTOCOLS.map(|proto| (proto, 0..=u16::MAX)).into())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all of `ports` are among them.
    pub fn covers(&self, proto: Proto, ports: RangeInclusive<u16>) -> bool {
        let mut runs = self.0.iter().filter(|(of_run, _)| *of_run == proto);
        runs.any(|(_, run)| run.contains(ports.start()) && run.contains(ports.end()))
    }

    /// The parts of `ports` that are among them, in any order. They may overlap.
    pub fn runs_within(&self, proto: Proto, ports: RangeInclusive<u16>) -> impl Iterator<Item = RangeInclusive<u16>> {
        let runs = self.0.iter().filter(move |(of_run, _)| *of_run == proto);
        runs.map(move |(_, run)| *run.start().max(ports.start())..=*run.end().min(ports.end()))
            .filter(|run| !run.is_empty())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (proto, run) in &self.0 {
            bytes.push(proto.number());
            bytes.extend(run.start().to_be_bytes());
            bytes.extend(run.end().to_be_bytes());
        }
        bytes
    }

    /// Skips the runs of unknown protocols.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        let runs = bytes.as_chunks().0.iter().filter_map(|&[number, a, b, c, d]| {
            let proto = PROTOCOLS.into_iter().find(|proto| proto.number() == number)?;
            Some((proto, u16::from_be_bytes([a, b])..=u16::from_be_bytes([c, d])))
        });
        runs.collect()
    }
}

/// Joins each run to the one before it if they are adjacent.
impl FromIterator<(Proto, RangeInclusive<u16>)> for Ipv4Ports {
    fn from_iter<I: IntoIterator<Item = (Proto, RangeInclusive<u16>)>>(ports: I) -> Self {
        let mut runs: Vec<(Proto, RangeInclusive<u16>)> = Vec::new();
        for (proto, next) in ports {
            match runs.last_mut() {
                Some((of_run, run)) if *of_run == proto && run.end().checked_add(1) == Some(*next.start()) => {
                    *run = *run.start()..=*next.end();
                }
                _ => runs.push((proto, next)),
            }
        }
        runs.truncate(MAX_RUNS);
        Ipv4Ports(runs)
    }
}
