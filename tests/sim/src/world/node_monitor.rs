//! Drives [`cluster::node_monitor`] on the leader, and checks that it marks nodes down only with a reason.

use std::{collections::BTreeMap, time::Duration};

use cluster::{
    node_monitor::{HealthView, MonitorAction, NodeMonitor},
    state::Command,
};
use model::{Intent, NodeId, api::NodeHealth};

use super::{
    World,
    client::{LeaderTask, Purpose},
};
use crate::oracle::{Check, broken};

#[derive(Default)]
pub(super) struct MonitorState {
    core: NodeMonitor,
    /// For the check: when this leader last saw each node ready, or first saw it at all.
    last_ready: BTreeMap<NodeId, Duration>,
}

impl World {
    /// The nodes' health as a leader sees it. A run without agents has no gossip, so there it follows from the faults.
    pub(super) fn health(&self, leader: usize) -> BTreeMap<NodeId, NodeHealth> {
        if let Some(agent) = &self.hosts[leader].agent {
            return (*agent.gossip.facts().health).clone();
        }
        let hosts = self.hosts.iter().enumerate().filter_map(|(host, h)| {
            let health = match self.connected(host, leader) {
                false => NodeHealth::Down,
                true if self.now < h.stopped_until => NodeHealth::DaemonDown,
                true => NodeHealth::Ready,
            };
            Some((h.node?, health))
        });
        hosts.collect()
    }

    pub(super) fn monitor_nodes(
        &mut self,
        host: usize,
        leader: NodeId,
        intent: &Intent,
        health: &BTreeMap<NodeId, NodeHealth>,
    ) -> Check {
        let (now, client) = (self.local(host), LeaderTask::NodeMonitor.client(host));
        if !self.clients[client].is_idle() {
            return Ok(());
        }
        let state = &mut self.hosts[host].leader;
        for node in intent.nodes.keys() {
            let last_ready = state.monitor.last_ready.entry(*node).or_insert(now);
            if health.get(node) == Some(&NodeHealth::Ready) {
                *last_ready = now;
            }
        }
        let idle = state.reports.iter().filter(|(_, report)| report.no_runner);
        let view = HealthView {
            leader,
            health,
            verdicts: &BTreeMap::new(),
            reported: &state.reports.keys().copied().collect(),
            idle: &idle.map(|(node, _)| *node).collect(),
        };
        for action in state.monitor.core.handle_health(now, intent, view) {
            let MonitorAction::SetDown { node, down } = action else {
                continue;
            };
            if down && !view.idle.contains(&node) {
                let away = now - self.hosts[host].leader.monitor.last_ready[&node];
                if away < intent.settings.node_grace().min(intent.settings.daemon_grace()) {
                    return broken(19, format!("{node} is marked down after only {away:?}"));
                }
                self.deaths += 1;
            }
            self.order(client, Command::SetNodeDown { node, down }, Purpose::Other);
        }
        Ok(())
    }

    pub(super) fn all_nodes_are_up(&self) -> Result<(), String> {
        let intent = self.oracle.state.intent();
        let off = |node: NodeId| self.host_of(node).is_some_and(|host| !self.hosts[host].up);
        match intent.nodes.iter().find(|(id, n)| n.down || off(**id)) {
            Some((node, _)) => Err(format!("{node} is still down")),
            None => Ok(()),
        }
    }
}
