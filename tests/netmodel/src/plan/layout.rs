//! The networks and port numbers that recipes use.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::{Ipv4Net, Ipv6Net};

use crate::spec::{ByFamily, Network, NetworkId, PolicyMode, ServiceId};

pub(super) const IPV4_NETWORK: NetworkId = "front";
pub(super) const DUAL_STACK_NETWORK: NetworkId = "dual";
/// It has IPv6 too.
pub(super) const INTERNAL_NETWORK: NetworkId = "vault";

pub(super) const ALIAS: &str = "shared";

/// A network without policy.
pub(super) fn network(name: NetworkId) -> Network {
    let number = match name {
        IPV4_NETWORK => 1,
        DUAL_STACK_NETWORK => 2,
        _ => 3,
    };
    let v4 = Ipv4Net::new_assert(Ipv4Addr::new(10, 200 + number, 0, 0), 16);
    let v6 = Ipv6Net::new_assert(Ipv6Addr::new(0xfd77, u16::from(number), 0, 0, 0, 0, 0, 0), 64);
    Network {
        subnets: ByFamily {
            v4: Some(v4.into()),
            v6: (name != IPV4_NETWORK).then_some(v6.into()),
        },
        internal: name == INTERNAL_NETWORK,
        policy_in: PolicyMode::Off,
        policy_out: PolicyMode::Off,
    }
}

/// The targets of [`Ports::translated`].
pub(super) const TARGETS: [u16; 2] = [80, 81];

/// The port numbers of one service. No two services share any.
pub(super) struct Ports {
    /// Two ports that lead to [`TARGETS`]. The tasks also listen on the second one itself.
    pub(super) translated: RangeInclusive<u16>,
    /// A port that leads to its own number.
    pub(super) unchanged: u16,
    /// Long enough that netd stores it as one entry. The tasks listen on its last port, and on the one after that.
    pub(super) wide_range: RangeInclusive<u16>,
}

impl Ports {
    pub(super) fn of(service: ServiceId) -> Ports {
        let single = 8000 + 10 * u16::from(service.0);
        let wide = 10_000 + 2000 * u16::from(service.0);
        Ports {
            translated: single..=single + 1,
            unchanged: single + 2,
            wide_range: wide..=wide + 1000,
        }
    }

    pub(super) fn listening(&self) -> [u16; 6] {
        let last = *self.wide_range.end();
        let [first_target, second_target] = TARGETS;
        [
            first_target,
            second_target,
            *self.translated.end(),
            self.unchanged,
            last,
            last + 1,
        ]
    }

    /// The ports that are worth a probe, whether they are published or not.
    pub(super) fn probed(&self) -> impl Iterator<Item = u16> + use<> {
        self.listening().into_iter().chain([*self.translated.start()])
    }
}
