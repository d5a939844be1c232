//! Does the I/O for this node's part in the election of one floating address.
//!
//! A *floating address* is held by one node at a time, and the other nodes on its link are *standbys*. They elect the
//! holder with ARP or neighbour discovery, and gossip their states as *rows*. A *penalty* is a fault that makes a node
//! a worse holder. [`Election`] decides, and [`Candidate`] feeds it with packets and performs its actions. See
//! `netd/cluster/src/floating/mod.rs`.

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
        self, Election, ElectionAction, LinkPacket, LocalLink, OutdatedHolder, Peers, Penalties, PenaltyWatch,
        StandbyView, StoppedHolderWatch,
    },
};
use kernel::{
    rtnl::{Rtnl, RtnlError},
    underlay::{NeighbourMessage, NeighbourPacket, NeighbourSocket},
};
use model::{Intent, NodeId, floating::AddressRow, problem::Explain};
use netd_gossip::facts::Facts;

use super::{
    links::{Attachment, HostLinks},
    port_probe::PortProbe,
};

/// How many neighbours one round asks, once the last responsive one has fallen silent.
const NEIGHBOURS_PER_ROUND: usize = 8;
/// How long a node that could not add the address leaves it to others.
pub(super) const REFUSAL_PAUSE: Duration = Duration::from_secs(10);

/// The inputs of one tick.
pub(super) struct Round<'a> {
    pub(super) now: Duration,
    pub(super) host: &'a HostLinks,
    pub(super) link: Attachment<'a>,
    pub(super) me: NodeId,
    pub(super) intent: &'a Arc<Intent>,
    pub(super) facts: &'a Arc<Facts>,
    /// The nodes that gossip's failure detector does not suspect.
    pub(super) answering: &'a BTreeSet<NodeId>,
    pub(super) peers: Peers,
    /// Whether the data path serves the published ports on the address.
    pub(super) serves: bool,
    /// Whether this node has been asked to pass its addresses to standbys.
    pub(super) hands_over: bool,
    /// Whether this node's own end of the encrypted tunnel is gone.
    pub(super) has_lost_tunnel: bool,
    /// The neighbours that were queried in this tick, with their devices. All candidates hear the answer, so
    /// each neighbour is asked only once.
    pub(super) asked: &'a RefCell<BTreeSet<(u32, IpAddr)>>,
}

pub(super) struct Candidate {
    address: IpAddr,
    pub(super) device: u32,
    /// The last tick has added the address.
    pub(super) has_taken: bool,
    socket: NeighbourSocket,
    election: Election,
    penalties: PenaltyWatch,
    stopped_holder: StoppedHolderWatch,
    probe: Option<PortProbe>,
    /// The last row, to log its changes.
    row: Option<AddressRow>,
    /// The neighbour that was heard last.
    last_neighbour: Option<IpAddr>,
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
            penalties: PenaltyWatch::default(),
            stopped_holder: StoppedHolderWatch::default(),
            probe: None,
            row: None,
            has_taken: false,
            last_neighbour: None,
            refusal: None,
        })
    }

    /// Advances the election, and returns the row that this node should gossip.
    pub(super) fn tick(&mut self, rtnl: &mut Rtnl, round: &Round<'_>) -> Result<AddressRow, RtnlError> {
        self.refusal
            .take_if(|(refused_at, _)| round.now >= *refused_at + REFUSAL_PAUSE);
        self.penalties.set_lost_tunnel(round.has_lost_tunnel);
        let penalties = self
            .penalties
            .update(round.now, round.me, self.address, round.intent, round.facts);
        let outdated_holder = self.watch_stopped_holder(round, &penalties);
        let local = LocalLink {
            mac: round.link.mac,
            own: round.link.own,
            holds: round.host.has_floating(self.device, self.address),
            serves: round.serves && round.host.receives(self.address),
            hands_over: round.hands_over,
            fault: self.fault(round),
            penalties,
            outdated_holder: outdated_holder.as_ref().map(|holder| holder.mac),
        };

        let heard = self.receive(round.host);
        let actions = self.election.tick(round.now, &local, &round.peers, &heard);
        self.has_taken = actions.contains(&ElectionAction::Take);
        if self.has_taken
            && let Some(OutdatedHolder { mac, reason }) = outdated_holder
        {
            tracing::warn!(address = %self.address, "displacing the holder {mac}: its netd is down, and {reason}");
        }
        for action in actions {
            self.perform(rtnl, round, action)?;
        }

        let row = self.election.row(&local);
        self.record_row(round, &row);
        Ok(row)
    }

    /// Remembers `row`, and logs it if it differs from the last one.
    fn record_row(&mut self, round: &Round<'_>, row: &AddressRow) {
        let previous = self.row.replace(row.clone());
        if previous.as_ref() == Some(row) {
            return;
        }
        let _span = tracing::debug_span!(target: DECISIONS, "election", address = %self.address).entered();
        tracing::debug!(
            target: DECISIONS,
            obstacle = row.obstacle,
            hands_over = round.hands_over,
            peers = ?round.peers,
            "{:?}",
            row.state
        );
    }

    /// Probes a holder whose netd is stopped. Returns it if its kernel no longer serves the address properly.
    fn watch_stopped_holder(&mut self, round: &Round<'_>, penalties: &Penalties) -> Option<OutdatedHolder> {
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
            penalties,
        };
        self.stopped_holder.update(round.now, self.address, &view)
    }

    /// Returns why this node cannot hold the address, if it cannot.
    fn fault(&self, round: &Round<'_>) -> Option<String> {
        if !round.link.device.carrier {
            return Some(format!("{} has no carrier", round.link.device.name));
        }
        if let Some(device) = round.host.configured_on(self.address) {
            return Some(format!("another program has put the address on {device}"));
        }
        self.refusal.as_ref().map(|(_, why)| why.clone())
    }

    /// Reads and classifies the packets that other machines have sent since the last tick.
    fn receive(&mut self, host: &HostLinks) -> Vec<LinkPacket> {
        let from_others = self.socket.receive().filter(|(from, _)| !host.is_own(*from));
        let heard = from_others.map(|(from, message)| match message {
            _ if message.senders_address() == Some(self.address) => LinkPacket::Holder(from),
            NeighbourMessage::Probes(address) if address == self.address => LinkPacket::Claim(from),
            NeighbourMessage::Probes(_) => LinkPacket::Other,
            NeighbourMessage::Asks { own, target } if target == self.address => {
                self.last_neighbour = Some(own);
                LinkPacket::Query
            }
            NeighbourMessage::Has(own) | NeighbourMessage::Asks { own, .. } => {
                self.last_neighbour = Some(own);
                LinkPacket::Other
            }
        });
        heard.collect()
    }

    fn perform(&mut self, rtnl: &mut Rtnl, round: &Round<'_>, action: ElectionAction) -> Result<(), RtnlError> {
        let address = self.address;
        let query = |target| NeighbourPacket::query(round.link.mac, round.link.own, target);
        match action {
            ElectionAction::Query => self.send(&query(address)),
            ElectionAction::Claim => self.send(&NeighbourPacket::probe(round.link.mac, address)),
            ElectionAction::Announce(mac) => self.send(&NeighbourPacket::announcement(mac, address)),
            ElectionAction::AskNeighbours { unanswered } => {
                for neighbour in self.neighbours_to_ask(rtnl, round, unanswered as usize)? {
                    if round.asked.borrow_mut().insert((self.device, neighbour)) {
                        self.send(&query(neighbour));
                    }
                }
            }
            ElectionAction::Take => match rtnl.add_floating_address(self.device, address) {
                Ok(()) => tracing::info!(%address, device = round.link.device.name, "took the cluster's address"),
                Err(e) => self.refusal = Some((round.now, format!("it cannot add the address: {:.200}", e.explain()))),
            },
            ElectionAction::Release { why } => {
                rtnl.remove_floating_addresses(|entry| entry.net.addr() == address)?;
                tracing::info!(%address, "released the cluster's address: {why}");
            }
        }
        Ok(())
    }

    /// Sends a packet. A failure is only logged: the election treats it as loss, and reports a silent link.
    fn send(&self, packet: &NeighbourPacket) {
        if let Err(e) = self.socket.send(packet) {
            tracing::debug!(address = %self.address, "cannot send on the address's link: {e}");
        }
    }

    /// Chooses whom to query for proof that the link works, after `unanswered` rounds without a reply.
    ///
    /// The last responsive neighbour suffices while it answers. Otherwise a router is asked too, and a
    /// rotating share of the other nodes and of the kernel's neighbour table.
    fn neighbours_to_ask(
        &self,
        rtnl: &mut Rtnl,
        round: &Round<'_>,
        unanswered: usize,
    ) -> Result<BTreeSet<IpAddr>, RtnlError> {
        if unanswered == 0
            && let Some(neighbour) = self.last_neighbour
        {
            return Ok([neighbour].into());
        }

        let is_eligible =
            |ip: &IpAddr| ip.is_ipv4() == self.address.is_ipv4() && !ip.is_multicast() && *ip != round.link.own;
        let nodes = floating::address_rows(round.facts, self.address)
            .into_iter()
            .map(|(_, row)| row.own);
        let neighbours = rtnl
            .neighbours()?
            .into_iter()
            .filter(|neighbour| neighbour.index == self.device)
            .map(|neighbour| neighbour.address);
        let known = Vec::from_iter(nodes.chain(neighbours).filter(is_eligible));

        let start = unanswered * NEIGHBOURS_PER_ROUND % known.len().max(1);
        let share = known.iter().copied().cycle().skip(start).take(NEIGHBOURS_PER_ROUND);
        let router = round.host.gateways(self.device).find(is_eligible);
        Ok(share.chain(router).chain(self.last_neighbour).collect())
    }
}
