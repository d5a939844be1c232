//! Notices when a service begins to reply to UDP on another network.
//!
//! Its flows at the former network's VIP must move then. The host's rules need not show that change, because during an
//! update they may have led new flows to the other network already.

use std::collections::BTreeMap;

use mesh::MeshService;
use model::Vni;

#[derive(Default)]
pub(super) struct ReplyNetworks {
    /// By the service's index. Only services that publish UDP have an entry.
    by_service: BTreeMap<u32, Vec<Vni>>,
    has_changed: bool,
}

impl ReplyNetworks {
    /// Notes all services, and forgets those that have gone.
    pub(super) fn note_all(&mut self, services: &BTreeMap<u32, MeshService>) {
        self.by_service.retain(|index, _| services.contains_key(index));
        self.note_some(services);
    }

    pub(super) fn note_some(&mut self, services: &BTreeMap<u32, MeshService>) {
        for (index, service) in services {
            let networks = &service.reply_networks;
            let former = if networks.is_empty() {
                self.by_service.remove(index)
            } else {
                self.by_service.insert(*index, networks.clone())
            };
            self.has_changed |= former.is_some_and(|former| former != *networks);
        }
    }

    /// Returns whether some service's networks have changed since the last call.
    pub(super) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_of_a_known_order_is_reported_once() {
        let mut noted = ReplyNetworks::default();
        for (order, has_changed) in [
            (&[4096, 4097][..], false),
            (&[4096, 4097], false),
            (&[4097, 4096], true),
            (&[4097, 4096], false),
            (&[4096], true),
            (&[4097, 4096], true),
        ] {
            let service = MeshService {
                reply_networks: order.iter().map(|number| Vni::try_from(*number).unwrap()).collect(),
                ..MeshService::default()
            };
            noted.note_all(&[(1, service)].into());
            assert_eq!(noted.take_change(), has_changed, "{order:?}");
        }
    }
}
