//! Knows who holds each port of this node: a service, a container's mapping, netd itself, or a program of the host.
//!
//! Every way to gain a port asks here: publishing, a setting, a mapping, and the arrival of a task with a port of mode host.

use cluster::state::own_ports::own_ports;
use model::{
    ApiError, Code, Intent, NodeId, PortRange, PortSpec, PublishMode,
    reasons::{ErrorReason, v0_4::PORT_IN_USE},
};
use netd_rpc::message::NodeAnswer;

use crate::{
    address,
    endpoints::{Endpoints, attachment::place},
};

/// The holders that have no socket, each with its name for messages. The kernel is asked for the others.
pub(crate) struct PortRegister(Vec<(PortRange, String)>);

impl PortRegister {
    fn new(intent: &Intent, more: impl Iterator<Item = (PortRange, String)>) -> PortRegister {
        let own = own_ports(intent)
            .into_iter()
            .map(|(setting, port)| (port, format!("netd ({setting})")));
        PortRegister(own.chain(more).collect())
    }

    /// For a service or a setting. The log keeps these apart from services.
    pub(crate) fn for_cluster(intent: &Intent, table: &Endpoints) -> PortRegister {
        let mapped = table.all().iter().flat_map(|(id, e)| {
            e.mapped_ports()
                .map(move |(_, port)| (place(&port), format!("the endpoint {id}")))
        });
        PortRegister::new(intent, mapped)
    }

    /// For a mapping. Its numbering keeps it apart from other mappings.
    pub(crate) fn for_mapping(intent: &Intent, me: NodeId) -> PortRegister {
        let mut published = Vec::new();
        for (name, service) in intent.services.iter() {
            let runs_here = intent.slots(name, me).is_some();
            let is_here = |at: &PortRange| runs_here || at.mode == PublishMode::Ingress;
            published.extend(
                service
                    .published()
                    .places()
                    .filter(is_here)
                    .map(|at| (at, format!("the service {name}"))),
            );
        }
        PortRegister::new(intent, published.into_iter())
    }

    /// Disregards the host's programs.
    pub(crate) fn holder(&self, wanted: &PortRange) -> Option<String> {
        self.0
            .iter()
            .find(|(held, _)| held.meets(wanted))
            .map(|(_, holder)| holder.clone())
    }

    /// Blocking, like the following.
    pub(crate) fn check_port(&self, port: &PortSpec) -> NodeAnswer {
        self.holder(&PortRange::of(port)).map_or_else(
            || address::check_publishable(port),
            |owner| NodeAnswer::Taken { owner, program: None },
        )
    }

    /// The programs in `except` may hold the range.
    pub(crate) fn check_range(&self, range: &PortRange, except: &[String]) -> NodeAnswer {
        self.holder(range).map_or_else(
            || address::check_range(range, except),
            |owner| NodeAnswer::Taken { owner, program: None },
        )
    }

    pub(crate) fn auto_ports_in_use(&self) -> NodeAnswer {
        address::auto_ports_in_use(self.0.iter().flat_map(|(held, _)| held.numbers()).collect())
    }
}

pub(crate) fn held(port: &str, holder: &str) -> ApiError {
    let message = format!("port {port} {PORT_IN_USE} {holder}");
    ApiError::new(Code::Conflict, message, "another port of the host")
        .because(ErrorReason::PortHeld.as_str())
        .about("port", port)
}
