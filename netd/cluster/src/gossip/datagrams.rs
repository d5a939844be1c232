//! The content of datagrams: SWIM messages and changed rows.

use std::{net::SocketAddr, time::Duration};

use model::NodeId;

use super::{GossipAction, GossipLog, GossipNode};
use crate::{
    membership::{Output, shorten},
    nat,
    rows::{MAX_ROW, SIGNATURE},
    seal::MAX_PLAIN,
};

/// First byte of a datagram that holds a SWIM message.
pub const SWIM_TAG: u8 = 1;
/// First byte of a datagram that holds rows.
pub const ROWS_TAG: u8 = 2;
/// First byte of a datagram for a third node. Its id and the datagram follow. Only encrypted clusters send it.
const RELAY_TAG: u8 = 3;
/// First byte of a probe or its answer, which the shell handles. Since release 0.4.
pub const PROBE_TAG: u8 = 4;
/// Bytes after the tag, inside the tunnel and through a relay. The longest row just fits.
const SHORT_ROOM: usize = 2 + MAX_ROW + SIGNATURE;

impl GossipNode {
    pub(super) fn on_datagram(&mut self, now: Duration, plain: &[u8]) {
        let accepted = match plain.split_first() {
            Some((&SWIM_TAG, rest)) => self.membership.handle_data(now, rest).is_ok(),
            Some((&ROWS_TAG, rest)) => {
                let decoded = self.merge_all(now, rest, None).is_ok();
                self.stats.rows_refused += u64::from(!decoded);
                decoded
            }
            Some((&RELAY_TAG, rest)) => self.pass_on(rest).is_some(),
            _ => false,
        };
        match accepted {
            true => self.stats.received += 1,
            false => self.stats.refused += 1,
        }
    }

    pub(super) fn poll_membership(&mut self, now: Duration) {
        // SWIM may queue a datagram with a new generation before it reports that generation, which must be saved first.
        let mut datagrams = Vec::new();
        while let Some(output) = self.membership.poll() {
            match output {
                Output::Send { to, bytes } => datagrams.push((to, bytes)),
                Output::Up(m) => {
                    self.log(GossipLog::MemberUp(m));
                    self.addrs.insert(m.node, m.addr);
                    self.health.up(m.node);
                    self.health_dirty = true;
                    self.unsaved = true;
                }
                Output::Down(m) => {
                    self.log(GossipLog::MemberSilent(m.node));
                    self.health.down(now, m.node);
                    self.unsaved = true;
                }
                Output::Rejoined(me) => {
                    self.log(GossipLog::Rejoined);
                    self.save_generation(me);
                }
            }
        }
        for (to, mut bytes) in datagrams {
            shorten(&mut bytes, self.room(to.node));
            self.send(to.node, to.addr, SWIM_TAG, &bytes);
        }
    }

    pub(super) fn send_rows(&mut self, now: Duration) {
        self.fan.clear();
        let mut more = false;
        for peer in self.deltas.peers() {
            let Some(addr) = self.addr(peer) else {
                continue;
            };
            let room = self.room(peer);
            for i in 0.. {
                if i == self.limits.burst {
                    more = true;
                    break;
                }
                let rows = self.deltas.take(peer, &self.table, room);
                if rows.is_empty() {
                    break;
                }
                self.send(peer, addr, ROWS_TAG, &rows);
            }
        }
        self.schedule.sent_burst(now, more);
    }

    fn room(&self, node: NodeId) -> usize {
        if nat::is_between(&self.intent, self.me, node) || self.reach.unreached.contains(&node) {
            SHORT_ROOM
        } else {
            MAX_PLAIN - 1
        }
    }

    fn send(&mut self, node: NodeId, advertised: SocketAddr, tag: u8, bytes: &[u8]) {
        let plain = [&[tag], bytes].concat();
        if let Some((relay, at)) = self.relay_for(node) {
            self.send_directly(relay, at, [&[RELAY_TAG][..], &node.0.to_be_bytes(), &plain].concat());
            // WireGuard may lack the peer's address yet, and would then put off its handshake by 5 s.
            if self.intent.fields.is_behind_nat(self.me) {
                return;
            }
        }
        self.send_directly(node, advertised, plain);
    }

    /// A datagram takes one relay at most, and goes only to a member's own address.
    fn pass_on(&mut self, relayed: &[u8]) -> Option<()> {
        let (id, plain) = relayed.split_first_chunk()?;
        let node = NodeId(u64::from_be_bytes(*id));
        let advertised = self.signed_addr(node)?;
        matches!(plain, [SWIM_TAG | ROWS_TAG, ..]).then(|| self.relayed.push((node, advertised, plain.to_vec())))
    }

    pub(super) fn send_relayed(&mut self) {
        for (node, advertised, plain) in std::mem::take(&mut self.relayed) {
            self.send_directly(node, advertised, plain);
        }
    }

    fn send_directly(&mut self, node: NodeId, advertised: SocketAddr, plain: Vec<u8>) {
        self.stats.sent += 1;
        let to = self.way_to(node, advertised);
        self.actions.push(GossipAction::Send { to, plain });
    }
}
