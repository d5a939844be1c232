//! The leader's timers for *outages*: a node's host is up, but netd or its task runner, netd-run, is not.
//!
//! The node's running tasks stay. After a short time it gets no new ones, and after a longer time it loses the
//! slots (replicas) that it has not started. A node's *stream* is the connection on which it receives the
//! desired state, the intent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{
    Intent, Name, NodeId, Outage,
    fields::{NodeFields, ObjectPatch, Patch},
    intent::Availability,
};

use crate::state::Command;

/// A node gets no new tasks once its netd has been away for this long. A quick restart writes nothing to the log.
const CLOSE_AFTER: Duration = Duration::from_secs(2);
/// Its unstarted slots go to other nodes after this long, which exceeds an ordinary restart.
const REASSIGN_AFTER: Duration = Duration::from_secs(10);
/// For this long, the intent of a new leader may lack changes that its predecessor has sent out.
const CATCH_UP: Duration = Duration::from_secs(1);

/// The leader's knowledge of the nodes' daemons at one moment.
#[derive(Debug, Clone, Copy)]
pub struct DaemonView<'a> {
    /// From the leader's verdicts, and from the nodes' reports.
    pub outages: &'a BTreeMap<NodeId, Outage>,
    /// The nodes without a stream to this leader.
    pub streamless: &'a BTreeSet<NodeId>,
}

/// The leader's timers for outages. Drop them on losing leadership.
#[derive(Debug, Default)]
pub struct OutageTimers {
    first_round: Option<Duration>,
    /// Each outage that counts, and since when its node has had one.
    since: BTreeMap<NodeId, (Outage, Duration)>,
    /// For each node without a stream, an intent that is at least as new as the last one that the node has got.
    last_sent: BTreeMap<NodeId, Arc<Intent>>,
}

impl OutageTimers {
    /// Returns the commands that record new and ended outages. They repeat until the intent shows the change.
    pub fn handle_round(&mut self, now: Duration, intent: &Arc<Intent>, view: DaemonView<'_>) -> Vec<Command> {
        self.update_last_sent(now, intent, view.streamless);
        self.update_outages(now, intent, view);

        let mut commands = Vec::new();
        for &node in intent.nodes.keys() {
            let recorded = intent.fields.nodes.get(&node).and_then(|fields| fields.outage);
            let wanted = match self.since.get(&node) {
                Some(&(outage, since)) if recorded.is_some() || has_lasted(outage, since, now, CLOSE_AFTER) => {
                    Some(outage)
                }
                Some(_) => None,
                // Only a stream shows that netd is back. A new leader has neither streams nor verdicts at first.
                None if view.streamless.contains(&node) => recorded,
                None => None,
            };
            if wanted != recorded {
                commands.push(set_outage(node, recorded, wanted));
            }
        }
        commands
    }

    /// The nodes whose unstarted slots should go elsewhere.
    pub fn overdue(&self, now: Duration) -> BTreeMap<NodeId, Outage> {
        self.since
            .iter()
            .filter(|(_, (outage, since))| has_lasted(*outage, *since, now, REASSIGN_AFTER))
            .map(|(node, (outage, _))| (*node, *outage))
            .collect()
    }

    /// Whether `node` was given this slot only after its stream had ended, so that it cannot have started the task.
    pub fn is_undelivered(&self, node: NodeId, service: &Name, slot: u32) -> bool {
        self.last_sent
            .get(&node)
            .is_some_and(|sent| !sent.holds(service, node, slot))
    }

    fn update_last_sent(&mut self, now: Duration, intent: &Arc<Intent>, streamless: &BTreeSet<NodeId>) {
        let is_catching_up = now < *self.first_round.get_or_insert(now) + CATCH_UP;
        self.last_sent
            .retain(|node, _| streamless.contains(node) && !is_catching_up);
        for node in streamless {
            self.last_sent.entry(*node).or_insert_with(|| intent.clone());
        }
    }

    fn update_outages(&mut self, now: Duration, intent: &Intent, view: DaemonView<'_>) {
        // If no node has netd-run, a task may as well wait on any, where `service ps` tells the user what to start.
        let has_alternative = intent.nodes.iter().any(|(id, node)| {
            node.availability == Availability::Active
                && !node.down
                && !view.outages.contains_key(id)
                && !view.streamless.contains(id)
        });

        let before = std::mem::take(&mut self.since);
        for (&node, &outage) in view.outages {
            let is_up = intent.nodes.get(&node).is_some_and(|node| !node.down);
            if is_up && (outage != Outage::NoRunner || has_alternative) {
                let since = before.get(&node).map_or(now, |(_, since)| *since);
                self.since.insert(node, (outage, since));
            }
        }
    }
}

/// Whether an outage has lasted for `delay`. A missing netd-run needs no delay, because its node already waits for
/// a restart before reporting it.
fn has_lasted(outage: Outage, since: Duration, now: Duration, delay: Duration) -> bool {
    outage == Outage::NoRunner || now >= since + delay
}

/// The command that changes a node's outage from `before` to `after`.
pub(crate) fn set_outage(node: NodeId, before: Option<Outage>, after: Option<Outage>) -> Command {
    let [old, new] = [before, after].map(|outage| {
        let mut fields = NodeFields::default();
        fields.outage = outage;
        fields
    });
    Command::SetFields {
        patch: ObjectPatch::Node(node, Patch::between(&old, &new)),
        command: None,
    }
}

#[cfg(test)]
mod tests {
    use model::{ServiceSpec, intent::SlotSet, spec::Job};
    use netd_gossip::testing::members;

    use super::*;
    use crate::{node_monitor::unstarted, testing::example_intent};

    const N1: NodeId = NodeId(1);
    const N2: NodeId = NodeId(2);

    fn cluster() -> Intent {
        let (mut intent, _) = members(&["198.18.0.1", "198.18.0.2"]);
        intent.fields.cluster.format = Some(model::format::CURRENT);
        intent
    }

    /// One round, in which the nodes without netd have no stream.
    fn round(timers: &mut OutageTimers, second: u64, intent: &Intent, outages: &[(NodeId, Outage)]) -> Vec<Command> {
        let without_netd = outages.iter().filter(|(_, outage)| *outage != Outage::NoRunner);
        let view = DaemonView {
            outages: &outages.iter().copied().collect(),
            streamless: &without_netd.map(|(node, _)| *node).collect(),
        };
        timers.handle_round(Duration::from_secs(second), &Arc::new(intent.clone()), view)
    }

    #[test]
    fn an_outage_is_recorded_unless_it_is_a_quick_restart() {
        let stopped = Some(Outage::NetdStopped);
        let outage = [(N2, Outage::NetdStopped)];
        let mut intent = cluster();
        let mut timers = OutageTimers::default();

        assert_eq!(round(&mut timers, 0, &intent, &outage), []);
        assert_eq!(round(&mut timers, 1, &intent, &[]), []);
        assert_eq!(round(&mut timers, 2, &intent, &outage), []);
        assert_eq!(round(&mut timers, 4, &intent, &outage), [set_outage(N2, None, stopped)]);

        intent.fields.nodes.or_default(N2).outage = stopped;
        assert_eq!(
            round(&mut OutageTimers::default(), 0, &intent, &outage),
            [],
            "a new leader keeps it"
        );
        assert_eq!(round(&mut timers, 5, &intent, &[]), [set_outage(N2, stopped, None)]);
    }

    #[test]
    fn a_missing_runner_counts_only_while_another_node_has_one() {
        let intent = cluster();
        let mut timers = OutageTimers::default();
        let missing = Outage::NoRunner;

        assert_eq!(round(&mut timers, 0, &intent, &[(N1, missing), (N2, missing)]), []);
        assert_eq!(
            round(&mut timers, 1, &intent, &[(N2, missing)]),
            [set_outage(N2, None, Some(missing))]
        );
    }

    #[test]
    fn a_stopped_node_loses_only_the_slots_that_may_start_elsewhere() {
        let (_, facts) = members(&["198.18.0.1", "198.18.0.2"]);
        let web: Name = "web".parse().unwrap();
        let job = ServiceSpec {
            job: Some(Job::default()),
            ..ServiceSpec::default()
        };

        // The node may have run slot 1 of the job just before it stopped. It has never heard of slot 2.
        for (spec, expected) in [(ServiceSpec::default(), vec![1, 2]), (job, vec![2])] {
            let mut intent = cluster();
            intent.services = example_intent().services;
            intent.services.get_mut(&web).unwrap().spec = spec;
            let mut timers = OutageTimers::default();
            for (second, last_slot) in [(0, 1), (2, 1), (3, 2)] {
                let placed = BTreeMap::from([(N2, SlotSet::from_iter(1..=last_slot))]);
                intent.placements.insert(web.clone(), placed.into());
                round(&mut timers, second, &intent, &[(N2, Outage::NetdStopped)]);
            }

            for (second, expected) in [(9, Vec::new()), (10, expected)] {
                let found = unstarted(Duration::from_secs(second), &intent, &facts, &timers, |_, _| true);
                assert_eq!(Vec::from_iter(found.into_iter().map(|(.., slot)| slot)), expected);
            }
        }
    }
}
