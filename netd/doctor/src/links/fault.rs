//! Reads the faults of one link from the observations at its two ends.

use std::net::IpAddr;

use super::{
    probe::{Probe, SMALL, Sent},
    receiver::Received,
};
use crate::members::Member;

/// One direction between two nodes.
#[derive(Debug, Clone, Default)]
pub struct Link {
    pub sent: Sent,
    /// `None` if the receiver could not be asked.
    pub received: Option<Received>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Udp {
        port: u16,
        purpose: &'static str,
        at: DropPoint,
    },
    Tcp {
        port: u16,
        error: String,
    },
    /// Tunnel packets arrive from this address, which is not the sender's.
    Translated(IpAddr),
    Mtu {
        needed: u16,
        passes: u16,
        fragments_pass: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DropPoint {
    Sender,
    Network,
    Receiver,
}

impl Link {
    pub fn is_sound(&self, from: &Member, to: &Member) -> bool {
        self.faults(from, to).is_empty()
    }

    /// Counts the ports of gossip and of the managers as open.
    pub fn ignore_control_ports(&mut self) {
        self.sent.closed.clear();
        if let Some(received) = &mut self.received {
            received.delivered.insert(Probe::Gossip);
        }
    }

    pub(super) fn faults(&self, from: &Member, to: &Member) -> Vec<Fault> {
        let closed = self.sent.closed.clone().into_iter();
        let mut faults: Vec<Fault> = closed.map(|(port, error)| Fault::Tcp { port, error }).collect();
        let behind_nat = from.behind_nat;
        let (Some(received), Ok(host), Some(from), Some(to)) = (&self.received, &from.answer, &from.row, &to.row)
        else {
            return faults;
        };
        let lost = |probe, port, purpose| {
            self.drop_point(received, probe)
                .map(|at| Fault::Udp { port, purpose, at })
        };
        faults.extend(lost(Probe::Gossip, to.gossip.port(), "gossip").filter(|_| !behind_nat));
        // The check `status` reports tunnels of two families.
        if from.datapath_addr.is_ipv4() == to.datapath_addr.is_ipv4() {
            let translated = received
                .source
                .filter(|source| !behind_nat && *source != from.datapath_addr)
                .map(Fault::Translated);
            let closed = lost(Probe::Tunnel(SMALL), to.datapath_port, "tunnel");
            faults.extend(translated.or(closed).or(too_narrow(received, host.largest_packet)));
        }
        faults
    }

    fn drop_point(&self, received: &Received, probe: Probe) -> Option<DropPoint> {
        if received.delivered.contains(&probe) {
            None
        } else if self.sent.filtered.contains(&probe) {
            Some(DropPoint::Sender)
        } else if received.on_device.contains(&probe) {
            Some(DropPoint::Receiver)
        } else {
            Some(DropPoint::Network)
        }
    }
}

fn too_narrow(received: &Received, needed: u16) -> Option<Fault> {
    let fragments_pass = received.delivered.contains(&Probe::Fragmentable);
    match *received.delivered.last()? {
        Probe::Tunnel(passes) if passes < needed => Some(Fault::Mtu {
            needed,
            passes,
            fragments_pass,
        }),
        _ => None,
    }
}
