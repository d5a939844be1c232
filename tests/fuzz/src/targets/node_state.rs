//! Runs an untrusted intent through the code that a node runs on it.

use model::Intent;
use netd_agent::name_table;
use netd_gossip::facts::Facts;
use netd_reconcile::desired::{self, HostFacts};

/// Derives everything that a node computes from an intent.
pub(crate) fn derive_node_state(intent: &Intent) {
    let facts = Facts::default();
    let here = HostFacts {
        me: model::NodeId(1),
        datapath: model::row::Datapath::Ebpf,
        vtep: [198, 18, 0, 1].into(),
        vxlan_port: 4789,
        underlay_mtu: 1500,
        uplinks: ["eth0".to_owned()].into(),
        ingress_devices: Default::default(),
        reply_tables: Default::default(),
        local_routes: Default::default(),
        direct_tunnel: true,
        unused_networks: Default::default(),
        released: Default::default(),
        forwarding_in_iptables: Default::default(),
        closed_to_ipv6: Default::default(),
        egress: Default::default(),
        floating: Default::default(),
        protection: Default::default(),
        addresses: Default::default(),
        devices: Default::default(),
        ifindex: Default::default(),
    };
    let none = Default::default();
    let _ = name_table::build(intent, &facts);
    let _ = desired::desired_overlay(intent, &facts, &here, &none);
    let _ = desired::desired_mesh(intent, &facts, &here, &none);
}
