//! The tour: a short walk through an unready task, rollbacks, a stopped daemon and a host's ban, with a fixed placement.

use super::Feature::{self, *};
use super::walk::{Lapse, Operation, Walk};
use super::{Features, Signal};
use crate::spec::{Exit, Node, ServiceId};

const STOPPED: Node = Node(2);

/// Its task is on a node whose netd keeps running.
const SITE: ServiceId = ServiceId(0);
/// Its task is on [`STOPPED`].
const DATABASE: ServiceId = ServiceId(1);
/// A rule lets it reach all ports of [`DATABASE`].
const CLIENT: ServiceId = ServiceId(2);
/// Its task is on [`STOPPED`], and resolves no foreign names.
const SHUT_IN: ServiceId = ServiceId(3);

/// How the first commands after the stop must end. The stopped node is not the leader, so netd knows its guards exactly.
pub const EXITS_WHILE_STOPPED: [Exit; 2] = [Exit::Done, Exit::NodeLacksChange];

/// The cluster at which the tour begins.
pub fn start() -> Walk {
    let services: [(ServiceId, Node, &[Feature]); 4] = [
        (
            SITE,
            Node(3),
            &[DualStackNetwork, IngressPorts, TcpAndUdpPorts, OpenMetadata],
        ),
        (DATABASE, STOPPED, &[DualStackNetwork, IngressPorts, PolicyInByService]),
        (CLIENT, Node(1), &[DualStackNetwork]),
        (SHUT_IN, STOPPED, &[InternalNetwork]),
    ];

    let mut walk = Walk::default();
    for (id, node, features) in services {
        let features = Features::of_plain_service().with_all(features.iter().copied().collect());
        walk.recipe.services.insert(id, features);
        walk.recipe.pinned.insert(id, vec![node]);
    }
    walk
}

/// `with_removal` adds the removal of a client that the stopped node trusts.
pub fn operations(with_removal: bool) -> Vec<Operation> {
    let mut operations = vec![
        Operation::Lapse(SITE, Lapse::Unhealthy),
        Operation::Lapse(SITE, Lapse::ClosedListeners),
        Operation::Set(Ban),
        Operation::FailUpdate(
            SITE,
            Features::from_iter([Ipv4AllowList, TcpPorts, PolicyInByService, ClosedMetadata]),
        ),
        Operation::UndoUpdate(DATABASE, Features::from_iter([DualStackAllowList, PolicyInOff])),
        Operation::StopDaemon(STOPPED, Signal::Kill),
        // The stopped node takes no part in the first of these guards, and lacks the second.
        Operation::Change(SITE, ClosedMetadata),
        Operation::Change(SITE, Ipv4AllowList),
    ];
    operations.extend(with_removal.then_some(Operation::Remove(CLIENT)));
    operations.push(Operation::StartDaemon(STOPPED));
    operations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_operation_is_valid_and_changes_something() {
        let mut walk = start();
        for operation in operations(true) {
            assert!(walk.admits(operation), "{operation}");
            walk = walk.after(operation);
        }
    }
}
