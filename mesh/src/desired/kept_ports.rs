//! The published ports that a VIP does not translate, because a backend listens on that number ([`model::kept_ports`]).
//!
//! While an active backend keeps a port, only such backends get the VIP's new flows to it. So all of these flows arrive
//! at one port, by which policy can judge them on the client's node.

use super::{Backend, BackendId, BackendState, MeshPort, MeshService};

impl MeshService {
    /// Whether the flows to `port` at a VIP reach the backend `id` under that number.
    pub(crate) fn keeps_port(&self, id: &BackendId, port: &MeshPort) -> bool {
        let kept = self.kept_ports.get(id);
        !port.host && kept.is_some_and(|kept| kept.contains(&(port.proto, port.published)))
    }

    /// Whether a backend keeps `port`, and takes new flows there.
    pub(crate) fn serves_kept_port(&self, id: &BackendId, backend: &Backend, port: &MeshPort) -> bool {
        backend.state == BackendState::Active && self.keeps_port(id, port)
    }

    /// The port of the backend `id` to which `port` leads at a VIP.
    pub(crate) fn target_at_vip(&self, id: &BackendId, port: &MeshPort) -> u16 {
        if self.keeps_port(id, port) {
            port.published
        } else {
            self.target(id, port)
        }
    }
}
