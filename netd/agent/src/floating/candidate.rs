//! Performs the election of one address on this host's link.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use cluster::{
    DECISIONS,
    floating::{
        self, Election, ElectionAction, HandicapWatch, Handicaps, Heard, LocalLink, OutdatedHolder, Peers, StandbyView,
        StoppedHolderWatch,
    },
    rows::Facts,
};
use kernel::{
    rtnl::{Rtnl, RtnlError},
    underlay::{NeighbourMessage, NeighbourPacket, NeighbourSocket},
};
use model::{Intent, NodeId, error::chain, floating::AddressRow};

use super::{
    links::{Attachment, HostLinks},
    port_probe::PortProbe,
};

/// Machines that one round asks, once the usual one is silent.
const WITNESSES: usize = 8;
/// How long a node that could not add the address leaves it to others.
const RETRY: Duration = Duration::from_secs(10);

/// The inputs of one tick.
pub(super) struct Round<'a> {
    pub(super) now: Duration,
    pub(super) host: &'a HostLinks,
    pub(super) at: Attachment<'a>,
    pub(super) me: NodeId,
    pub(super) intent: &'a Arc<Intent>,
    pub(super) facts: &'a Arc<Facts>,
    /// The members that SWIM does not suspect.
    pub(super) answering: &'a BTreeSet<NodeId>,
    pub(super) peers: Peers,
    pub(super) serves: bool,
    pub(super) hands_over: bool,
    /// The neighbours that any address has asked in this tick, with their devices. All addresses hear an answer.
    pub(super) asked: &'a RefCell<BTreeSet<(u32, IpAddr)>>,
}

pub(super) struct Candidate {
    address: IpAddr,
    pub(super) device: u32,
    /// The last tick has added the address.
    pub(super) has_taken: bool,
    socket: NeighbourSocket,
    election: Election,
    handicaps: HandicapWatch,
    stopped_holder: StoppedHolderWatch,
    probe: Option<PortProbe>,
    /// The last row, to log its changes.
    row: Option<AddressRow>,
    /// The neighbour that was heard last.
    witness: Option<IpAddr>,
    /// When and why the kernel refused the address.
    refusal: Option<(Duration, String)>,
}

impl Candidate {
    pub(super) fn open(device: u32, address: IpAddr) -> io::Result<Candidate> {
        Ok(Candidate {
            address,
            device,
            socket: NeighbourSocket::open(device, address)?,
            election: Election::default(),
            handicaps: HandicapWatch::default(),
            stopped_holder: StoppedHolderWatch::default(),
            probe: None,
            row: None,
            has_taken: false,
            witness: None,
            refusal: None,
        })
    }

    /// Returns this node's row.
    pub(super) fn tick(&mut self, rtnl: &mut Rtnl, round: &Round<'_>) -> Result<AddressRow, RtnlError> {
        self.refusal.take_if(|(at, _)| round.now >= *at + RETRY);
        let handicaps = self
            .handicaps
            .follow(round.now, round.me, self.address, round.intent, round.facts);
        let outdated_holder = self.watch_stopped_holder(round, &handicaps);
        let local = LocalLink {
            mac: round.at.mac,
            own: round.at.own,
            holds: round
                .host
                .floating
                .iter()
                .any(|a| (a.index, a.net.addr()) == (self.device, self.address)),
            serves: round.serves,
            hands_over: round.hands_over,
            fault: self.fault(round),
            handicaps,
            outdated_holder: outdated_holder.as_ref().map(|holder| holder.mac),
        };
        let heard = self.receive(round.host);
        let actions = self.election.tick(round.now, &local, &round.peers, &heard);
        self.has_taken = actions.contains(&ElectionAction::Take);
        if let Some(OutdatedHolder { mac, reason }) = outdated_holder.filter(|_| self.has_taken) {
            tracing::warn!(address = %self.address, "displacing the holder {mac}: its netd is down, and {reason}");
        }
        for action in actions {
            self.perform(rtnl, round, action)?;
        }
        let row = self.election.row(&local);
        if self.row.replace(row.clone()).as_ref() != Some(&row) {
            let _span = tracing::debug_span!(target: DECISIONS, "election", address = %self.address).entered();
            tracing::debug!(target: DECISIONS, obstacle = row.obstacle, hands_over = round.hands_over, peers = ?round.peers, "{:?}", row.state);
        }
        Ok(row)
    }

    fn watch_stopped_holder(&mut self, round: &Round<'_>, handicaps: &Handicaps) -> Option<OutdatedHolder> {
        if let Some(probe) = &mut self.probe
            && let Some(is_answered) = probe.poll()
        {
            self.stopped_holder.handle_probed(probe.port, is_answered);
            self.probe = None;
        }
        if self.probe.is_none()
            && round.peers.is_next_in_line()
            && let Some(port) = self.stopped_holder.poll_probe()
        {
            self.probe = Some(PortProbe::start(SocketAddr::new(self.address, port)));
        }

        let view = StandbyView {
            intent: round.intent,
            facts: round.facts,
            answering: round.answering,
            handicaps,
        };
        self.stopped_holder.follow(round.now, self.address, &view)
    }

    fn fault(&self, round: &Round<'_>) -> Option<String> {
        if !round.at.device.carrier {
            return Some(format!("{} has no carrier", round.at.device.name));
        }
        if let Some(device) = round.host.configured_on(self.address) {
            return Some(format!("another program has put the address on {device}"));
        }
        self.refusal.as_ref().map(|(_, why)| why.clone())
    }

    fn receive(&mut self, host: &HostLinks) -> Vec<Heard> {
        let of_others = self.socket.receive().filter(|(from, _)| !host.is_own(*from));
        let heard = of_others.map(|(from, message)| match message {
            _ if message.senders_address() == Some(self.address) => Heard::Holder(from),
            NeighbourMessage::Probes(address) if address == self.address => Heard::Claim(from),
            NeighbourMessage::Probes(_) => Heard::Other,
            NeighbourMessage::Asks { own, target } if target == self.address => {
                self.witness = Some(own);
                Heard::Query
            }
            NeighbourMessage::Has(own) | NeighbourMessage::Asks { own, .. } => {
                self.witness = Some(own);
                Heard::Other
            }
        });
        heard.collect()
    }

    fn perform(&mut self, rtnl: &mut Rtnl, round: &Round<'_>, action: ElectionAction) -> Result<(), RtnlError> {
        let address = self.address;
        let query = |target| NeighbourPacket::query(round.at.mac, round.at.own, target);
        match action {
            ElectionAction::Query => self.send(&query(address)),
            ElectionAction::Claim => self.send(&NeighbourPacket::probe(round.at.mac, address)),
            ElectionAction::Announce(mac) => self.send(&NeighbourPacket::announcement(mac, address)),
            ElectionAction::AskNeighbours { unanswered } => {
                for witness in self.witnesses(rtnl, round, unanswered as usize)? {
                    if round.asked.borrow_mut().insert((self.device, witness)) {
                        self.send(&query(witness));
                    }
                }
            }
            ElectionAction::Take => match rtnl.add_floating_address(self.device, address) {
                Ok(()) => tracing::info!(%address, device = round.at.device.name, "took the cluster's address"),
                Err(e) => self.refusal = Some((round.now, format!("it cannot add the address: {:.200}", chain(&e)))),
            },
            ElectionAction::Release { why } => {
                rtnl.remove_floating_addresses(|a| a.net.addr() == address)?;
                tracing::info!(%address, "released the cluster's address: {why}");
            }
        }
        Ok(())
    }

    /// A failure is a lost packet to the election, which reports a silent link.
    fn send(&self, packet: &NeighbourPacket) {
        if let Err(e) = self.socket.send(packet) {
            tracing::debug!(address = %self.address, "cannot send on the address's link: {e}");
        }
    }

    /// The machines to ask: a router, and in turn the other nodes and all that the kernel knows.
    fn witnesses(&self, rtnl: &mut Rtnl, round: &Round<'_>, unanswered: usize) -> Result<BTreeSet<IpAddr>, RtnlError> {
        if let (Some(witness), 0) = (self.witness, unanswered) {
            return Ok([witness].into());
        }
        let fits = |a: &IpAddr| a.is_ipv4() == self.address.is_ipv4() && !a.is_multicast() && *a != round.at.own;
        let nodes = floating::rows(round.facts, self.address)
            .into_iter()
            .map(|(_, row)| row.own);
        let neighbours = rtnl.neighbours()?.into_iter().filter(|n| n.index == self.device);
        let all = Vec::from_iter(nodes.chain(neighbours.map(|n| n.address)).filter(fits));
        let in_turn = all
            .iter()
            .copied()
            .cycle()
            .skip(unanswered * WITNESSES % all.len().max(1));
        let router = round.host.gateways(self.device).find(fits);
        Ok(in_turn.take(WITNESSES).chain(router).chain(self.witness).collect())
    }
}
