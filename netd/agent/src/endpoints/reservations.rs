//! Holds addresses for endpoints whose namespaces do not exist yet.
//!
//! A reservation is stored as a *quarantine*, the period for which a freed address stays unused, except that a
//! new endpoint may end it. So it expires by itself. An address is given as its
//! network's VNI and its offset in that network.

use std::time::Duration;

use cluster::addresses::AddressSpace;
use model::{EndpointId, Intent, NodeId, Vni, intent::BLOCK};
use netd_util::clock::unix_secs;

use super::{AddressHold, Endpoints};

/// How long a reservation lasts. This is longer than a container takes to start.
pub(crate) const RESERVATION_LIFETIME: Duration = Duration::from_secs(120);

impl Endpoints {
    /// Reserves an address, drops expired entries, and saves the table.
    pub(crate) fn reserve(&mut self, vni: Vni, offset: u32) -> std::io::Result<()> {
        let now = unix_secs();
        self.stored.quarantined.retain(|hold| hold.is_active(now));
        self.stored.reserved.retain(|hold| hold.is_active(now));

        let hold = AddressHold {
            vni,
            offset,
            until: now + RESERVATION_LIFETIME.as_secs(),
        };
        self.stored.quarantined.push(hold);
        self.stored.reserved.insert(hold);
        self.save()
    }

    /// Ends the reservation of an endpoint's address, if there is one.
    ///
    /// Call this only once the attach has succeeded: a client may repeat a failed one with the same address.
    pub(crate) fn consume_reservation(&mut self, id: &EndpointId) -> std::io::Result<()> {
        let Some((vni, offset)) = self.get(id).map(|endpoint| (endpoint.vni, endpoint.offset)) else {
            return Ok(());
        };
        if !self.stored.reserved.iter().any(|hold| hold.is_for(vni, offset)) {
            return Ok(());
        }

        self.stored.reserved.retain(|hold| !hold.is_for(vni, offset));
        self.stored.quarantined.retain(|hold| !hold.is_for(vni, offset));
        self.save()
    }

    /// Whether a new endpoint may take this address: it is reserved, or free in one of this node's blocks.
    pub(crate) fn may_claim(&self, intent: &Intent, me: NodeId, vni: Vni, offset: u32) -> bool {
        let now = unix_secs();
        if self.endpoint_at(vni, offset).is_some() {
            return false;
        }

        // A reserved address is quarantined too, so the rule for free addresses below would refuse it.
        let is_reserved = self
            .stored
            .reserved
            .iter()
            .any(|hold| hold.is_for(vni, offset) && hold.is_active(now));
        if is_reserved {
            return intent.address_holder(vni, offset) == Some(me);
        }

        self.may_use_block(intent, me, vni, offset / BLOCK)
            && AddressSpace::of(intent, vni).is_some_and(|space| space.is_dynamic(offset))
            && !self.is_quarantined(vni, offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::tests::{endpoint, intent};

    #[test]
    fn a_reservation_survives_a_restart_and_serves_one_endpoint() {
        let dir = std::env::temp_dir().join(format!("netd-reserved-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let ((intent, vni), me) = (intent(), NodeId(1));
        Endpoints::open(&dir).unwrap().reserve(vni, 32).unwrap();
        let mut t = Endpoints::open(&dir).unwrap();
        assert_eq!(t.free_offset(&intent, me, vni), Ok(33));
        assert!(t.may_claim(&intent, me, vni, 32));
        for (id, offset) in [("a", 32), ("b", 33)] {
            t.put([(id.parse().unwrap(), endpoint(vni, offset))].into()).unwrap();
        }
        t.remove(&"b".parse().unwrap()).unwrap();
        // In use, quarantined, a VIP, outside the subnet.
        for offset in [32, 33, 1, u32::MAX] {
            assert!(!t.may_claim(&intent, me, vni, offset), "{offset}");
        }
        let a = "a".parse().unwrap();
        let failed = t.remove(&a).unwrap();
        assert!(t.may_claim(&intent, me, vni, 32), "after a failed attach");
        t.put(failed).unwrap();
        t.consume_reservation(&a).unwrap();
        t.remove(&a).unwrap();
        assert!(!t.may_claim(&intent, me, vni, 32), "quarantined");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
