//! Receives and sends gossip's datagrams: SWIM messages and changed rows.
//!
//! The first byte of the plaintext is a tag that says what follows. A datagram for a peer that the encrypted
//! tunnel does not reach is also handed to a third node, which relays it. The caller does the encryption.

use std::{net::SocketAddr, time::Duration};

use model::NodeId;

use super::{GossipAction, GossipLog, GossipNode};
use crate::{
    membership::{Output, truncate_updates},
    nat,
    rows::{MAX_ROW, SIGNATURE_LEN},
    seal::MAX_PLAIN,
};

/// First byte of a datagram that holds a SWIM message.
pub const SWIM_TAG: u8 = 1;
/// First byte of a datagram that holds rows.
pub const ROWS_TAG: u8 = 2;
/// First byte of a datagram for a third node. Its id and the datagram follow. Only encrypted clusters send it.
const RELAY_TAG: u8 = 3;
/// First byte of a probe or its answer, which the daemon handles outside this module.
pub const PROBE_TAG: u8 = 4;
/// Maximum bytes after the tag, inside the tunnel and through a relay. The longest row just fits, with its
/// two-byte length and its signature.
const MAX_TUNNELLED_PAYLOAD: usize = 2 + MAX_ROW + SIGNATURE_LEN;

/// Another node's datagram, which this node forwards at its next tick.
pub(super) struct RelayedDatagram {
    to: NodeId,
    addr: SocketAddr,
    plain: Vec<u8>,
}

impl GossipNode {
    pub(super) fn on_datagram(&mut self, now: Duration, plain: &[u8]) {
        let accepted = match plain.split_first() {
            Some((&SWIM_TAG, rest)) => self.membership.handle_data(now, rest).is_ok(),
            Some((&ROWS_TAG, rest)) => {
                let decoded = self.merge_all(now, rest, None).is_ok();
                self.stats.rows_refused += u64::from(!decoded);
                decoded
            }
            Some((&RELAY_TAG, rest)) => self.queue_for_relay(rest).is_some(),
            _ => false,
        };

        if accepted {
            self.stats.received += 1;
        } else {
            self.stats.refused += 1;
        }
    }

    /// Applies the membership changes that SWIM reports, and sends its messages.
    pub(super) fn poll_membership(&mut self, now: Duration) {
        // SWIM may queue a datagram with a new generation before it reports that generation, which must be saved first.
        let mut datagrams = Vec::new();
        while let Some(output) = self.membership.poll() {
            match output {
                Output::Send { to, bytes } => datagrams.push((to, bytes)),
                Output::Up(member) => {
                    self.log(GossipLog::MemberUp(member));
                    self.addrs.insert(member.node, member.addr);
                    self.health.on_member_up(member.node);
                    self.health_dirty = true;
                    self.unsaved = true;
                }
                Output::Down(member) => {
                    self.log(GossipLog::MemberSilent(member.node));
                    self.health.on_member_down(now, member.node);
                    self.unsaved = true;
                }
                Output::Rejoined(me) => {
                    self.log(GossipLog::Rejoined);
                    self.save_generation(me);
                }
            }
        }

        for (to, mut bytes) in datagrams {
            truncate_updates(&mut bytes, self.max_payload(to.node));
            self.send(to.node, to.addr, SWIM_TAG, &bytes);
        }
    }

    /// Sends each peer its queued rows, up to one burst of datagrams. The rest waits for a later tick.
    pub(super) fn send_rows(&mut self, now: Duration) {
        self.fanout_peers.clear();
        let mut burst_exhausted = false;
        for peer in self.deltas.peers() {
            let Some(addr) = self.addr(peer) else {
                continue;
            };

            let max_payload = self.max_payload(peer);
            for datagrams_sent in 0.. {
                if datagrams_sent == self.limits.burst {
                    burst_exhausted = true;
                    break;
                }
                let rows = self.deltas.take(peer, &self.table, max_payload);
                if rows.is_empty() {
                    break;
                }
                self.send(peer, addr, ROWS_TAG, &rows);
            }
        }
        self.schedule.record_burst(now, burst_exhausted);
    }

    fn max_payload(&self, node: NodeId) -> usize {
        if nat::is_either_behind_nat(&self.intent, self.me, node) || self.reach.unreached.contains(&node) {
            MAX_TUNNELLED_PAYLOAD
        } else {
            MAX_PLAIN - 1
        }
    }

    /// Sends a datagram to `node`, and a copy through a relay if the tunnel does not reach `node`.
    fn send(&mut self, node: NodeId, advertised: SocketAddr, tag: u8, bytes: &[u8]) {
        let plain = [&[tag], bytes].concat();
        if let Some((relay, relay_addr)) = self.relay_for(node) {
            self.send_directly(
                relay,
                relay_addr,
                [&[RELAY_TAG][..], &node.0.to_be_bytes(), &plain].concat(),
            );
            // WireGuard may lack the peer's address yet, and would then put off its handshake by 5 s.
            if self.intent.fields.is_behind_nat(self.me) {
                return;
            }
        }

        self.send_directly(node, advertised, plain);
    }

    /// Queues a datagram that a peer asks this node to forward. Returns `None` if it is refused.
    ///
    /// A datagram takes one relay at most, and goes only to the address that its recipient has signed.
    fn queue_for_relay(&mut self, request: &[u8]) -> Option<()> {
        let (id, plain) = request.split_first_chunk()?;
        let to = NodeId(u64::from_be_bytes(*id));
        let addr = self.signed_addr(to)?;
        if !matches!(plain, [SWIM_TAG | ROWS_TAG, ..]) {
            return None;
        }

        self.relayed.push(RelayedDatagram {
            to,
            addr,
            plain: plain.to_vec(),
        });
        Some(())
    }

    pub(super) fn send_relayed(&mut self) {
        for datagram in std::mem::take(&mut self.relayed) {
            self.send_directly(datagram.to, datagram.addr, datagram.plain);
        }
    }

    fn send_directly(&mut self, node: NodeId, advertised: SocketAddr, plain: Vec<u8>) {
        self.stats.sent += 1;
        let to = self.route_to(node, advertised);
        self.actions.push(GossipAction::Send { to, plain });
    }
}
