//! What keeps an endpoint's network namespace from answering. Rows carry it, so that every node can give the reason.

use std::fmt;

/// Why an endpoint cannot answer. The discriminant is its byte in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NamespaceFault {
    NoInterface = 1,
    InterfaceDown = 2,
    OtherMac = 3,
    NoAddress = 4,
    NoRoute = 5,
    /// It answers its own network, but no client of a published port.
    NoWayOut = 6,
    /// netd cannot attach it, for example because the namespace has been deleted.
    NotAttached = 7,
}

impl NamespaceFault {
    pub(super) fn encode(self) -> Vec<u8> {
        vec![self as u8]
    }

    /// Returns `None` for a fault of a later release.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        use NamespaceFault::*;

        let known = [
            NoInterface,
            InterfaceDown,
            OtherMac,
            NoAddress,
            NoRoute,
            NoWayOut,
            NotAttached,
        ];
        known.into_iter().find(|fault| bytes == [*fault as u8])
    }
}

impl fmt::Display for NamespaceFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoInterface => "its interface was deleted or has left its namespace",
            Self::InterfaceDown => "its interface is down",
            Self::OtherMac => "its interface has another MAC than netd gave it",
            Self::NoAddress => "its interface lacks the address that netd gave it",
            Self::NoRoute => "its interface lacks the route to its subnet",
            Self::NoWayOut => "its interface has no route to the clients of its published ports (a /32 does not count)",
            Self::NotAttached => "its namespace is gone or cannot be attached",
        })
    }
}
