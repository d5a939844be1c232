//! Knows who holds each port of this node: a service, a container's mapping, netd itself, or a program of the host.
//!
//! A *mapping* forwards a host port to one container. Like a published port, it has no socket, so the kernel
//! cannot report a conflict with it. Every way to gain a port therefore asks here: publishing, a cluster setting,
//! a mapping, and the arrival of a task with a host-mode port.

use cluster::state::own_ports::{own_port_holder, own_ports};
use model::{
    ApiError, Code, Intent, NodeId, PortRange, PortSpec, PublishMode,
    reasons::{ErrorReason, task_messages::PORT_IN_USE},
};
use netd_rpc::message::NodeAnswer;

use crate::{
    address,
    endpoints::{Endpoints, attachment::reserved_range},
};

/// The ports in use without a socket, each with its holder's name for messages.
pub(crate) struct PortRegister(Vec<(PortRange, String)>);

impl PortRegister {
    fn new(intent: &Intent, others: impl Iterator<Item = (PortRange, String)>) -> PortRegister {
        let own = own_ports(intent)
            .into_iter()
            .map(|(setting, port)| (port, own_port_holder(setting)));
        PortRegister(own.chain(others).collect())
    }

    /// The register against which to check the port of a service or a setting. It omits other services, because
    /// the managers rule those conflicts out.
    pub(crate) fn for_cluster(intent: &Intent, table: &Endpoints) -> PortRegister {
        let mapped = table.all().iter().flat_map(|(id, endpoint)| {
            endpoint
                .mapped_ports()
                .map(move |(_, port)| (reserved_range(&port), format!("the endpoint {id}")))
        });
        PortRegister::new(intent, mapped)
    }

    /// The register against which to check a new mapping. It omits other mappings, which are checked when the
    /// new one gets its number.
    pub(crate) fn for_mapping(intent: &Intent, me: NodeId) -> PortRegister {
        let mut published = Vec::new();
        for (name, service) in intent.services.iter() {
            let runs_here = intent.slots(name, me).is_some();
            for range in service.published().places() {
                if runs_here || range.mode == PublishMode::Ingress {
                    published.push((range, format!("the service {name}")));
                }
            }
        }
        PortRegister::new(intent, published.into_iter())
    }

    /// Names the registered holder of any port in `wanted`. Does not look at the host's sockets.
    pub(crate) fn holder(&self, wanted: &PortRange) -> Option<String> {
        self.0
            .iter()
            .find(|(range, _)| range.meets(wanted))
            .map(|(_, holder)| holder.clone())
    }

    /// Checks a port against the register and the host's sockets. Blocking.
    pub(crate) fn check_port(&self, port: &PortSpec) -> NodeAnswer {
        match self.holder(&PortRange::of(port)) {
            Some(owner) => NodeAnswer::Taken {
                owner,
                program: None,
                by_neighbour: None,
            },
            None => address::check_publishable(port),
        }
    }

    /// Like [`Self::check_port`] for a range, but ignores the sockets of the programs in `except`. Blocking.
    pub(crate) fn check_range(&self, range: &PortRange, except: &[String]) -> NodeAnswer {
        match self.holder(range) {
            Some(owner) => NodeAnswer::Taken {
                owner,
                program: None,
                by_neighbour: None,
            },
            None => address::check_range(range, except),
        }
    }

    /// Lists the used ports within the range from which ports are assigned automatically. Blocking.
    pub(crate) fn auto_ports_in_use(&self) -> NodeAnswer {
        address::auto_ports_in_use(self.0.iter().flat_map(|(range, _)| range.numbers()).collect())
    }
}

pub(crate) fn port_in_use_error(port: &str, holder: &str) -> ApiError {
    let message = format!("port {port} {PORT_IN_USE} {holder}");
    ApiError::new(Code::Conflict, message, "another port of the host")
        .because(ErrorReason::PortHeld.as_str())
        .about("port", port)
}
