//! Checks the host-mode ports of a task before its endpoint is created.
//!
//! A port in host mode is published only on the node that runs the task. If something else already serves
//! that port here, the new task would silently take over its clients.

use model::{ApiError, EndpointId, Name, PublishMode};
use netd_rpc::message::NodeAnswer;

use crate::{
    Agent,
    port_register::{PortRegister, port_in_use_error},
};

/// These programs hold the ports of a Swarm service while netd takes it over, so they are no conflict.
const SWARM_PROGRAMS: [&str; 2] = ["dockerd", "docker-proxy"];

impl Agent {
    /// Fails if a host-mode port of the service `name` is in use on this node.
    pub(super) async fn check_host_ports(&self, name: &Name, slot: u32) -> Result<(), ApiError> {
        let intent = self.intent();
        let Some(service) = intent.services.get(name) else {
            return Ok(());
        };
        let ports = Vec::from_iter(
            service
                .published()
                .places()
                .filter(|port| port.mode == PublishMode::Host),
        );
        if ports.is_empty() {
            return Ok(());
        }

        let register = PortRegister::for_cluster(&intent, &self.endpoints());
        let has_run_here = self.tasks.has_run(&EndpointId::task(name, slot));
        let checked = netd_support::sync::spawn_blocking(move || {
            for port in &ports {
                let holder = match register.check_range(port, &SWARM_PROGRAMS.map(str::to_owned)) {
                    NodeAnswer::Taken { owner, .. } if !has_run_here => Some(owner),
                    // If the task has run here before, its user may have taken the port from a program on
                    // purpose. Only netd's own uses of the port count then.
                    _ => register.holder(port),
                };
                if let Some(holder) = holder {
                    return Err(port_in_use_error(&port.key(), &holder));
                }
            }
            Ok(())
        });
        checked
            .await
            .map_err(|e| ApiError::internal("listing the ports in use", e))?
    }
}
