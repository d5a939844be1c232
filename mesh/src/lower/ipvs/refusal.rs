//! Makes a service without an active backend refuse every client at once.
//!
//! IPVS itself answers with an ICMP error. But the kernel cannot send one from the node's address, which the sandbox
//! does not have. And an IPv6 client on the same node heeds one only after a retransmission, a second later. So such a
//! service gets an address of the sandbox itself as its destination, where nothing listens.
//!
//! That destination is left out while a task is only withheld, for its own health or its node's. The sandbox would
//! otherwise reset connections that can still go on.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::table::{Dest, DestKey, Family, Forward, IpvsService};

/// The addresses that the overlay gives to the `lo` of each sandbox.
const SANDBOX_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));
const SANDBOX_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0x6e, 0x6574, 0x64, 2));

/// Any closed port would do. This is that of "discard".
const CLOSED_PORT: u16 = 9;

/// Whether a destination of IPVS is no backend, but the one that refuses.
pub fn is_refusing_address(address: IpAddr) -> bool {
    address == SANDBOX_V4 || address == SANDBOX_V6
}

impl IpvsService {
    /// Whether some backend takes new flows.
    pub fn has_active_backend(&self) -> bool {
        self.dests
            .iter()
            .any(|(key, dest)| dest.weight > 0 && !is_refusing_address(key.address))
    }

    /// Adds the destination that refuses, unless a backend takes new flows.
    pub(super) fn refuse_without_backend(&mut self, family: Family) {
        if self.has_active_backend() {
            return;
        }

        let address = match family {
            Family::V4 => SANDBOX_V4,
            Family::V6 => SANDBOX_V6,
        };
        let key = DestKey {
            address,
            port: CLOSED_PORT,
        };
        self.dests.insert(
            key,
            Dest {
                weight: 1,
                forward: Forward::Masquerade,
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipvs::{IpvsTable, MARK_BASE, Scheduler, ServiceKey, plan, plan_additions};

    fn table_with_backend(weight: u32) -> IpvsTable {
        let key = DestKey {
            address: [10, 0, 0, 17].into(),
            port: 80,
        };
        let mut service = IpvsService {
            scheduler: Scheduler::Rr,
            flags: Default::default(),
            timeout: 0,
            dests: [(
                key,
                Dest {
                    weight,
                    forward: Forward::Masquerade,
                },
            )]
            .into(),
        };
        service.refuse_without_backend(Family::V4);
        IpvsTable {
            services: [(ServiceKey::by_mark(MARK_BASE + 1, Family::V4), service)].into(),
            ..IpvsTable::default()
        }
    }

    #[test]
    fn the_last_drain_adds_the_refusal_but_an_outdated_view_does_not() {
        let active = table_with_backend(1);
        let draining = table_with_backend(0);
        assert_eq!(plan(&active, &draining).len(), 2);
        assert_eq!(plan_additions(&active, &draining), []);
    }
}
