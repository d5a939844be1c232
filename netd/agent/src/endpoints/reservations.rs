//! Holds addresses for endpoints whose namespaces do not exist yet.
//!
//! A reservation is a quarantine that an endpoint may end. So it expires by itself, and release 0.1 honours it.

use std::time::Duration;

use cluster::addresses::AddressSpace;
use model::{EndpointId, Intent, NodeId, Vni, intent::BLOCK};
use netd_util::clock::unix_secs;

use super::Endpoints;

/// Longer than a container takes to start.
pub(crate) const RESERVATION: Duration = Duration::from_secs(120);

impl Endpoints {
    pub(crate) fn reserve(&mut self, vni: Vni, offset: u32) -> std::io::Result<()> {
        let now = unix_secs();
        self.stored.quarantined.retain(|(_, _, until)| *until > now);
        self.stored.reserved.retain(|(_, _, until)| *until > now);
        let entry = (vni, offset, now + RESERVATION.as_secs());
        self.stored.quarantined.push(entry);
        self.stored.reserved.insert(entry);
        self.save()
    }

    /// Call this only once the attach has succeeded: a client may repeat a failed one with the same address.
    pub(crate) fn consume_reservation(&mut self, id: &EndpointId) -> std::io::Result<()> {
        let address = self.get(id).map(|e| (e.vni, e.offset));
        let other = |(vni, offset, _): &(Vni, u32, u64)| Some((*vni, *offset)) != address;
        if self.stored.reserved.iter().all(other) {
            return Ok(());
        }
        self.stored.reserved.retain(other);
        self.stored.quarantined.retain(other);
        self.save()
    }

    /// Whether a new endpoint may take this address. After its reservation has expired, it must be free.
    pub(crate) fn may_claim(&self, intent: &Intent, me: NodeId, vni: Vni, offset: u32) -> bool {
        let now = unix_secs();
        let holds = |(v, o, until): &(Vni, u32, u64)| (*v, *o) == (vni, offset) && *until > now;
        if self.all().values().any(|e| (e.vni, e.offset) == (vni, offset)) {
            return false;
        }
        if self.stored.reserved.iter().any(holds) {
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
