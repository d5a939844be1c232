//! A manager's periodic round, in which the leader runs its cores, and the reports that nodes send it.

use std::{collections::BTreeMap, time::Duration};

use cluster::{fences::FenceTimers, key_rotation::Holding, rollout::Rollouts};
use model::NodeId;
use netd_raft::node::Input;

use super::{World, node_monitor::MonitorState, raft_members::MembersState};
use crate::oracle::Check;

/// Time between two rounds, µs.
const ROUND: u64 = 100_000;

/// The memory that a manager loses with the lead.
#[derive(Default)]
pub(crate) struct LeaderState {
    pub(super) rollouts: Rollouts,
    pub(crate) move_batches: cluster::rollout::MoveBatches,
    pub(super) members: MembersState,
    pub(super) monitor: MonitorState,
    pub(super) fences: FenceTimers,
    /// The last report of each connected node.
    pub(super) reports: BTreeMap<NodeId, NodeReport>,
}

pub(super) struct NodeReport {
    pub(super) no_runner: bool,
    pub(super) holds: Holding,
}

impl World {
    pub(super) fn manager_round(&mut self, host: usize) -> Check {
        let local = self.local(host);
        let h = &mut self.hosts[host];
        let Some(m) = h.manager.as_ref().filter(|_| self.now >= h.next_round) else {
            return Ok(());
        };
        h.next_round = self.now + ROUND;
        let (status, intent, settled) = (m.status(local), m.read().intent(), m.peer().is_settled());
        let took = Duration::from_micros(self.net.weather.near_us + self.net.weather.far_us);
        for member in &status.members {
            self.input(host, Input::RoundTrip { id: member.id, took });
        }
        let Some(me) = self.hosts[host].node.filter(|_| status.leads) else {
            self.hosts[host].leader = LeaderState::default();
            return Ok(());
        };
        if settled {
            self.roll(host)?;
            self.make_room(host);
        }
        self.change_members(host, me, &intent, &status);
        self.expire_fences(host, &intent);
        self.collect_reports(host);
        let health = self.health(host);
        self.monitor_nodes(host, me, &intent, &health)?;
        self.rotate_keys(host, me, &health)
    }

    /// Whether a stream between two hosts works.
    pub(super) fn connected(&self, a: usize, b: usize) -> bool {
        let runs = |host: usize| self.hosts[host].up && !self.hosts[host].removed;
        runs(a) && runs(b) && (a == b || (self.net.open(a, b) && self.net.open(b, a)))
    }

    fn collect_reports(&mut self, leader: usize) {
        for host in 0..self.hosts.len() {
            let h = &self.hosts[host];
            let Some(node) = h.node else { continue };
            if !self.connected(host, leader) {
                self.hosts[leader].leader.reports.remove(&node);
            } else if self.now >= h.stopped_until && !self.rng.chance(self.net.weather.loss) {
                let report = NodeReport {
                    no_runner: h.no_runner,
                    holds: h.keys.holds.clone(),
                };
                self.hosts[leader].leader.reports.insert(node, report);
            }
        }
    }
}
