//! The published ports whose number a service's virtual address (VIP) does not translate.
//!
//! With `9092:9094`, port 9092 of the VIP leads to port 9094 of the tasks. But a task that listens on 9092 itself
//! *keeps* that port: its clients in the network must reach that listener. Published ports on the nodes always lead to
//! their target. `cluster::view::kept_ports` has the rules.

use std::collections::BTreeSet;

use crate::{Name, Proto, Vni};

/// A published port at one VIP, whose new flows arrive under the same number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptPort {
    pub service: Name,
    /// The network of the VIP.
    pub vni: Vni,
    pub proto: Proto,
    pub number: u16,
}

/// All such ports of a cluster.
pub type KeptPorts = BTreeSet<KeptPort>;
