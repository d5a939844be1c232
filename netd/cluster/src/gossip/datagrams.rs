//! The content of datagrams: SWIM messages and changed rows.

use std::{net::SocketAddr, time::Duration};

use super::{GossipAction, GossipLog, GossipNode};
use crate::{membership::Output, seal::MAX_PLAIN};

/// First byte of a datagram that holds a SWIM message.
const SWIM_TAG: u8 = 1;
/// First byte of a datagram that holds rows.
pub const ROWS_TAG: u8 = 2;

impl GossipNode {
    pub(super) fn on_datagram(&mut self, now: Duration, plain: &[u8]) {
        let accepted = match plain.split_first() {
            Some((&SWIM_TAG, rest)) => self.membership.handle_data(now, rest).is_ok(),
            Some((&ROWS_TAG, rest)) => {
                let decoded = self.merge_all(now, rest, None).is_ok();
                self.stats.rows_refused += u64::from(!decoded);
                decoded
            }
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
                Output::Send { to, bytes } => datagrams.push((to.addr, bytes)),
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
        for (to, bytes) in datagrams {
            self.send(to, SWIM_TAG, &bytes);
        }
    }

    pub(super) fn send_rows(&mut self, now: Duration) {
        let mut more = false;
        for peer in self.deltas.peers() {
            let Some(addr) = self.addr(peer) else {
                continue;
            };
            for i in 0.. {
                if i == self.limits.burst {
                    more = true;
                    break;
                }
                let rows = self.deltas.take(peer, &self.table, MAX_PLAIN - 1);
                if rows.is_empty() {
                    break;
                }
                self.send(addr, ROWS_TAG, &rows);
            }
        }
        self.schedule.sent_burst(now, more);
    }

    fn send(&mut self, to: SocketAddr, tag: u8, bytes: &[u8]) {
        self.stats.sent += 1;
        let plain = [&[tag], bytes].concat();
        self.actions.push(GossipAction::Send { to, plain });
    }
}
