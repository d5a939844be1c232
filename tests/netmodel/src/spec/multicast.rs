//! Multicast and broadcast.

use super::connections::ranges_of;
use super::machines::GROUP_PORT;
use super::policy::{End, Flow};
use super::{Arrival, Family, Model, Multicast, Outcome, Place, Prediction, Protocol, TaskId};

impl Model {
    /// A packet reaches the other tasks of its network on all nodes, and nobody else.
    pub(super) fn predict_multicast(&self, packet: &Multicast) -> Prediction {
        let Multicast { sender, network, to } = *packet;
        let family = Family::of(to);
        let flow_to = |server| Flow {
            client: End::Member(sender.service, network),
            server,
            protocol: Protocol::Udp,
            port: GROUP_PORT,
        };

        if !self.may_leave(sender.service, flow_to(End::Group(network))) {
            return Prediction::blocked("under policy-out, multicast needs a rule for the whole network");
        }

        let listens = |task: &TaskId| {
            let has_socket = family == Family::V4 || self.service(task.service).has_ipv6_listener();
            has_socket && self.task(*task).address(network, family).is_some()
        };
        let others = self.placement.tasks.keys().copied().filter(|task| *task != sender);
        let (receivers, denied): (Vec<TaskId>, Vec<TaskId>) = others
            .filter(listens)
            .partition(|task| self.may_enter(task.service, network, flow_to(End::Member(task.service, network))));

        let copies = receivers.into_iter().map(|task| Arrival {
            server: Place::Task(task),
            port: GROUP_PORT,
            sources: ranges_of(self.task(sender).address(network, family)),
        });
        Prediction {
            rule: if denied.is_empty() {
                "multicast and broadcast reach the other tasks of their network"
            } else {
                "each receiver's policy-in judges its own copy"
            },
            outcome: Outcome::Copied(copies.collect()),
        }
    }
}
