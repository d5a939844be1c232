//! Tests the traffic counters with real connections through node `a`.

use std::net::{IpAddr, Ipv4Addr};

use ebpf_abi::{NodeCfg, flow_counters::SAMPLING_SHIFT};
use model::api::FlowCounts;

use super::{
    lab::{Lab, TARGET, vip4, vip6},
    traffic::{serve, tcp, udp},
    world::{World, isolated},
};
use crate::bpf::FlowCounters;

fn lab_with_sampling(world: &World, sampling: u32) -> Lab<'_> {
    let mut lab = Lab::new(world);
    for node in &mut lab.nodes {
        let config = *node.path.config();
        let flags = config.flags | sampling << SAMPLING_SHIFT;
        node.path.set_config(NodeCfg { flags, ..config }).unwrap();
    }
    serve(world, "a1", TARGET);
    serve(world, "b1", TARGET);
    lab
}

fn read(lab: &Lab<'_>, node: usize) -> FlowCounters {
    FlowCounters::read(&lab.nodes[node].path.dir).unwrap()
}

fn counts_of(lab: &Lab<'_>, backend: &str, v6: bool) -> FlowCounts<u64> {
    let task = lab.task(backend);
    let address: IpAddr = if v6 { task.v6.into() } else { task.v4.into() };
    read(lab, 0).backends.remove(&address).unwrap_or_default()
}

#[test]
fn the_ingress_node_alone_counts_each_way() {
    isolated(|w| {
        let lab = lab_with_sampling(w, 1);
        let a = &lab.nodes[0];
        for (backend, port, vip) in [("a1", 81, 11), ("b1", 82, 12)] {
            let ways: [(&str, (IpAddr, u16)); 7] = [
                ("c", (a.v4.into(), port)),
                ("c", (a.v6.into(), port)),
                ("a", (a.v4.into(), port)),
                ("a", (Ipv4Addr::LOCALHOST.into(), port)),
                ("a2", (a.v4.into(), port)),
                ("a2", (vip4(vip), 80)),
                ("a2", (vip6(vip.into()), 80)),
            ];
            for (from, to) in ways {
                let before = counts_of(&lab, backend, to.0.is_ipv6());
                tcp(w, from, to, 1_000).unwrap();
                udp(w, from, to, 1_000).unwrap();
                let new = counts_of(&lab, backend, to.0.is_ipv6()).since(&before);
                let counted = new.connections == 2 && new.bytes_in > 2_000 && new.bytes_out > 2_000;
                assert!(counted, "{from} -> {to:?}: {new:?}");
            }
        }
        assert!(read(&lab, 1).backends.is_empty());
    });
}

#[test]
fn samples_add_up_to_the_real_bytes() {
    isolated(|w| {
        let lab = lab_with_sampling(w, 4);
        for _ in 0..1_000 {
            udp(w, "a2", (vip4(12), 80), 972).unwrap();
        }
        // The standard deviation is 55,000.
        let bytes = counts_of(&lab, "b1", false).bytes_in;
        assert!((650_000..1_350_000).contains(&bytes), "{bytes}");
    });
}

#[test]
fn without_sampling_only_drops_count() {
    isolated(|w| {
        let lab = lab_with_sampling(w, 0);
        tcp(w, "a2", (vip4(12), 80), 1).unwrap();
        udp(w, "a2", (vip4(12), 80), 1).unwrap();
        udp(w, "a2", (vip4(13), 80), 1).unwrap_err();
        let counters = read(&lab, 0);
        let refused: Vec<u64> = counters.services.values().map(|s| s.drops["no_backend"]).collect();
        assert_eq!(refused, [lab.counter(0, "refused_without_backend")]);
        assert!(counters.backends.is_empty() && !counters.node.drops.contains_key("no_backend"));
    });
}

#[test]
fn counters_go_with_their_backend() {
    isolated(|w| {
        let mut lab = lab_with_sampling(w, 1);
        for vip in [11, 12] {
            udp(w, "a2", (vip4(vip), 80), 1).unwrap();
        }
        let path = &mut lab.nodes[0].path;
        path.backends.remove(&Lab::cell("b1")).unwrap();
        path.sweep_flow_counters().unwrap();
        assert_eq!(["a1", "b1"].map(|b| counts_of(&lab, b, false).connections), [1, 0]);
    });
}
