//! Diagnoses one link by comparing the probes that its sender sent with those that its receiver saw.
//!
//! The receiver observes each UDP probe before and after its firewall, which shows where a lost one was dropped.

use std::net::IpAddr;

use super::{
    probe::{Probe, SMALL_PROBE_BYTES, Sent},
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
    /// Probes to a UDP port are lost. `purpose` names the port for the user.
    Udp {
        port: u16,
        purpose: &'static str,
        at: DropPoint,
    },
    /// A TCP port accepts no connection.
    Tcp { port: u16, error: String },
    /// Tunnel packets arrive from this address, which is not the sender's.
    Translated(IpAddr),
    /// The tunnel sends packets of `needed` bytes, but the largest unfragmented probe to arrive had `passes`.
    Mtu {
        needed: u16,
        passes: u16,
        fragments_pass: bool,
    },
}

/// Where a probe was dropped: in one of the two hosts' firewalls, or between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DropPoint {
    Sender,
    Network,
    Receiver,
}

impl Link {
    /// Whether the link has no fault.
    pub fn is_healthy(&self, from: &Member, to: &Member) -> bool {
        self.faults(from, to).is_empty()
    }

    /// Counts the ports of gossip and of the managers as open.
    pub fn ignore_control_ports(&mut self) {
        self.sent.closed.clear();
        if let Some(received) = &mut self.received {
            received.delivered.insert(Probe::Gossip);
        }
    }

    /// Lists the link's faults. The tunnel contributes at most one, the most basic.
    pub(super) fn faults(&self, from: &Member, to: &Member) -> Vec<Fault> {
        let closed = self.sent.closed.clone().into_iter();
        let mut faults: Vec<Fault> = closed.map(|(port, error)| Fault::Tcp { port, error }).collect();

        // UDP can be judged only with the reports and addresses of both ends.
        let (Some(received), Ok(sender_host)) = (&self.received, &from.answer) else {
            return faults;
        };
        let (Some(sender), Some(receiver)) = (&from.row, &to.row) else {
            return faults;
        };

        // From behind NAT, gossip runs inside WireGuard, so its own port need not be open.
        if !from.behind_nat
            && let Some(at) = self.drop_point(received, Probe::Gossip)
        {
            faults.push(Fault::Udp {
                port: receiver.gossip.port(),
                purpose: "gossip",
                at,
            });
        }

        // The check `status` reports a tunnel between different address families.
        if sender.datapath_addr.is_ipv4() != receiver.datapath_addr.is_ipv4() {
            return faults;
        }

        // A changed source is expected of a node that is declared to be behind NAT.
        if !from.behind_nat
            && let Some(source) = received.source
            && source != sender.datapath_addr
        {
            faults.push(Fault::Translated(source));
        } else if let Some(at) = self.drop_point(received, Probe::Tunnel(SMALL_PROBE_BYTES)) {
            faults.push(Fault::Udp {
                port: receiver.datapath_port,
                purpose: "tunnel",
                at,
            });
        } else {
            faults.extend(mtu_fault(received, sender_host.largest_packet));
        }
        faults
    }

    /// Returns where `probe` was dropped, or `None` if it arrived.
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

fn mtu_fault(received: &Received, needed: u16) -> Option<Fault> {
    let fragments_pass = received.delivered.contains(&Probe::Fragmentable);
    // The largest tunnel probe sorts last.
    match *received.delivered.last()? {
        Probe::Tunnel(passes) if passes < needed => Some(Fault::Mtu {
            needed,
            passes,
            fragments_pass,
        }),
        _ => None,
    }
}
