//! Keeps a new task from taking the clients of whatever has its port of mode host on this node.

use model::{ApiError, EndpointId, Name, PublishMode};
use netd_rpc::message::NodeAnswer;

use crate::{
    Agent,
    port_register::{PortRegister, held},
};

/// They hold the ports of a Swarm service while netd takes it over.
const PREDECESSORS: [&str; 2] = ["dockerd", "docker-proxy"];

impl Agent {
    pub(super) async fn check_host_ports(&self, name: &Name, slot: u32) -> Result<(), ApiError> {
        let intent = self.intent();
        let Some(service) = intent.services.get(name) else {
            return Ok(());
        };
        let ports = Vec::from_iter(service.published().places().filter(|at| at.mode == PublishMode::Host));
        if ports.is_empty() {
            return Ok(());
        }
        let register = PortRegister::for_cluster(&intent, &self.endpoints());
        // Its user may have taken the port from a program on purpose.
        let had_them = self.tasks.has_run(&EndpointId::task(name, slot));
        let checked = tokio::task::spawn_blocking(move || {
            let holder = |port| match register.check_range(port, &PREDECESSORS.map(str::to_owned)) {
                NodeAnswer::Taken { owner, .. } if !had_them => Some(owner),
                _ => register.holder(port),
            };
            ports
                .iter()
                .find_map(|port| Some(held(&port.key(), &holder(port)?)))
                .map_or(Ok(()), Err)
        });
        checked
            .await
            .map_err(|e| ApiError::internal("listing the ports in use", e))?
    }
}
