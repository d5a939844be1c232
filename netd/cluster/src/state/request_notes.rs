//! Details of a request's first answer that its outcome lacks. Outcomes must stay as release 0.1 computes them.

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
    /// The command was refused, but this revision already was as it asked.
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
    pub(super) fn note(&self, command: &Command, applied: bool) -> Option<Note> {
        let (services, networks) = (&self.intent.services, &self.intent.networks);
        if applied {
            return Note::of(command);
        }
        let none = (BTreeMap::new(), BTreeMap::new());
        let (labels, annotations, command) = match command {
            Command::Annotated {
                labels,
                annotations,
                command,
            } => (labels, annotations, &**command),
            _ => (&none.0, &none.1, command),
        };
        let mut asked = Fields::default();
        let command = match command {
            Command::SetFields { patch, command } => {
                asked.apply(patch);
                command.as_deref()?
            }
            _ => command,
        };
        let record = command.object().map(|object| self.intent.record(&object));
        let satisfied = match command {
            _ if record
                .as_ref()
                .is_some_and(|r| r.annotations != patched(BTreeMap::new(), annotations)) =>
            {
                false
            }
            Command::CreateService { name, spec } => as_stored(&services.get(name)?.spec) == as_stored(spec),
            Command::CreateNetwork { name, spec, .. } => {
                fulfils(networks.get(name)?, spec)
                    && record?.labels == *labels
                    && self.intent.fields.network(name) == asked.network(name)
            }
            Command::RemoveService { name } => !services.contains_key(name),
            Command::RemoveNetwork { name } => !networks.contains_key(name),
            _ => self.resources().iter().any(|resource| resource.satisfies(command)),
        };
        satisfied.then_some(Note::Satisfied(self.intent.revision))
    }
}

fn as_stored(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.unmark();
    if spec.networks.is_empty() {
        spec.networks.extend("default".parse::<Name>());
    }
    spec
}

/// A subnet or VNI that `spec` leaves to netd may have any value.
fn fulfils(network: &Network, spec: &NetworkSpec) -> bool {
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
    subnet.is_none_or(|asked| asked == network.subnet)
        && subnet6.map_or(ipv6 == network.subnet6.is_some(), |asked| {
            Some(asked) == network.subnet6
        })
        && vni.is_none_or(|asked| asked == network.vni)
        && (internal, mtu) == (network.internal, network.mtu)
}
