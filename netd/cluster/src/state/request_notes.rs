//! Remembers the details that the API needs to answer a retried request as it answered the first attempt.
//!
//! The state machine keeps the outcome of each recent request, but snapshots store outcomes, so those cannot change.
//! Anything more goes into a [`Note`] beside the outcome.

use std::collections::BTreeMap;

use model::{
    Name, NetworkSpec, NodeId, ServiceSpec,
    fields::{Fields, ObjectPatch},
    intent::Network,
};
use serde::{Deserialize, Serialize};

use super::{Command, State, annotations::patched};

/// Remembered beside an outcome, so that a repeated request gets the same answer whatever has changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// The service that was changed. The request may have named only a port.
    Service(Name),
    /// The node that was changed. The request may have named only a host.
    Node(NodeId),
    /// The command was refused, but the state at this revision already was as requested. For example, the service to
    /// be created existed with the same specification.
    Satisfied(u64),
}

impl Note {
    /// The note of a command that succeeds.
    pub fn of(command: &Command) -> Option<Note> {
        match command {
            Command::Publish { service, .. } | Command::Unpublish { service, .. } => {
                Some(Note::Service(service.clone()))
            }
            Command::RemoveNode { node } | Command::UpdateNode { node, .. } => Some(Note::Node(*node)),
            Command::SetFields {
                patch: ObjectPatch::Node(node, _),
                ..
            } => Some(Note::Node(*node)),
            Command::IfMatch { command, .. } | Command::Annotated { command, .. } => Note::of(command),
            _ => None,
        }
    }
}

impl State {
    /// Returns the note to remember for a command that has just been applied or refused.
    pub(super) fn note_for(&self, command: &Command, succeeded: bool) -> Option<Note> {
        if succeeded {
            Note::of(command)
        } else {
            self.note_if_satisfied(command)
        }
    }

    /// Returns [`Note::Satisfied`] if the state already is as a refused command asks.
    fn note_if_satisfied(&self, command: &Command) -> Option<Note> {
        // Unwrap the command, and collect what its wrappers ask for.
        let (labels, annotations, command) = match command {
            Command::Annotated {
                labels,
                annotations,
                command,
            } => (labels, annotations, &**command),
            _ => (&BTreeMap::new(), &BTreeMap::new(), command),
        };
        let mut requested = Fields::default();
        let command = match command {
            Command::SetFields { patch, command } => {
                requested.apply(patch);
                command.as_deref()?
            }
            _ => command,
        };

        let record = command.object().map(|object| self.intent.record(&object));
        if let Some(record) = &record
            && record.annotations != patched(BTreeMap::new(), annotations)
        {
            return None;
        }

        let services = &self.intent.services;
        let networks = &self.intent.networks;
        let satisfied = match command {
            Command::CreateService { name, spec } => normalized(&services.get(name)?.spec) == normalized(spec),
            Command::CreateNetwork { name, spec, .. } => {
                matches_spec(networks.get(name)?, spec)
                    && record?.labels == *labels
                    && self.intent.fields.network(name) == requested.network(name)
            }
            Command::RemoveService { name } => !services.contains_key(name),
            Command::RemoveNetwork { name } => !networks.contains_key(name),
            _ => self.resources().iter().any(|resource| resource.satisfies(command)),
        };
        satisfied.then_some(Note::Satisfied(self.intent.revision))
    }
}

/// Removes netd's own markers and fills in the default network, so that a request compares with a stored service.
fn normalized(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.unmark();
    if spec.networks.is_empty() {
        spec.networks.extend("default".parse::<Name>());
    }
    spec
}

/// Whether an existing network is as `spec` asks. A subnet or VNI that `spec` leaves to netd may have any value.
fn matches_spec(network: &Network, spec: &NetworkSpec) -> bool {
    // The ignored parts travel in the command's wrappers, which the caller compares.
    let NetworkSpec {
        subnet,
        ipv6,
        subnet6,
        further_subnets: _,
        internal,
        mtu,
        vni,
        docker_network: _,
        ipam: _,
        encrypted: _,
        labels: _,
        annotations: _,
    } = *spec;

    let subnet_matches = subnet.is_none_or(|requested| requested == network.subnet);
    let subnet6_matches = match subnet6 {
        Some(_) => subnet6 == network.subnet6,
        None => ipv6 == network.subnet6.is_some(),
    };
    let vni_matches = vni.is_none_or(|requested| requested == network.vni);
    subnet_matches && subnet6_matches && vni_matches && internal == network.internal && mtu == network.mtu
}
