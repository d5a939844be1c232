//! The specification of netd's network, as a pure function.
//!
//! [`Model::predict`] takes what the user has asked for ([`Cluster`]) and what netd was free to choose
//! ([`Placement`]), and says what a [`Probe`] will observe. It is written from the manual.
//!
//! | module | page in docs/reference |
//! |---|---|
//! | `connections` | sorts a connection by its destination |
//! | `overlay` | tasks' addresses and VIPs: publishing.md, networks.md, and the guide egress.md for gateways |
//! | `published` | publishing.md, floating-addresses.md |
//! | `egress` | egress.md, and policy.md for link-local addresses |
//! | `policy` | policy.md |
//! | `names` | names.md |
//! | `multicast` | networks.md |
//! | `rollback` | what an automatic rollback keeps: policy.md |
//! | `promises` | what a command's exit code promises, also while a netd is stopped: policy.md |

mod cluster;
mod connections;
mod egress;
pub mod machines;
mod multicast;
mod names;
mod overlay;
mod placement;
mod policy;
mod prediction;
mod probe;
mod promises;
mod published;
mod rollback;
#[cfg(test)]
pub(crate) mod tests;

pub use cluster::*;
pub use connections::DENIED_AT_PUBLISHED_PORT;
pub use egress::GATEWAY_IS_CLOSED;
pub use placement::*;
pub use prediction::*;
pub use probe::*;
pub use promises::{Exit, Promises};
pub use published::NOT_LISTED;

/// A cluster at rest: every task is ready, and every node has applied the last change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Model {
    pub cluster: Cluster,
    pub placement: Placement,
    /// The nodes' data path. It decides only what a host reaches besides its own tasks, and where its firewall applies.
    pub uses_ipvs: bool,
    /// The node whose netd has stopped since. It serves as before, except for some names.
    pub stopped: Option<Node>,
}

impl Model {
    /// Predicts what `probe` observes.
    ///
    /// # Panics
    ///
    /// If the probe's client is a task that the placement lacks.
    pub fn predict(&self, probe: &Probe) -> Prediction {
        match probe {
            Probe::Connection(connection) => self.predict_connection(connection),
            Probe::Lookup(lookup) => self.predict_lookup(lookup),
            Probe::Multicast(multicast) => self.predict_multicast(multicast),
        }
    }

    /// Whether tunnel packets between the nodes are readable on the wire.
    pub fn has_plain_tunnel(&self) -> bool {
        !self.cluster.encryption
    }

    fn service(&self, id: ServiceId) -> &Service {
        &self.cluster.services[&id]
    }

    fn task(&self, id: TaskId) -> &Task {
        &self.placement.tasks[&id]
    }

    fn is_internal(&self, network: NetworkId) -> bool {
        self.cluster.networks[&network].internal
    }

    fn carries(&self, network: NetworkId, family: Family) -> bool {
        self.cluster.networks[&network].subnets.get(family).is_some()
    }
}
