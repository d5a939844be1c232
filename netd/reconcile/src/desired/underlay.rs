//! Reachability over the underlay. Each node advertises one tunnel address, so nodes of different address families
//! cannot reach each other, and report that.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use model::{
    Intent, NodeId, NodeRow,
    problem::{Cause, Problem},
};
use netd_gossip::{
    facts::{Facts, node_row},
    nat,
};

use super::HostFacts;

/// Maximum nodes listed individually.
const MAX_LISTED: usize = 3;

/// The VXLAN destination for a node. If it is unreachable, returns the reason and a hint.
pub(super) fn tunnel_destination(
    intent: &Intent,
    host: &HostFacts,
    id: NodeId,
    row: &NodeRow,
) -> Result<IpAddr, (String, &'static str)> {
    // Private addresses are not unique. The encrypted tunnel needs only a name for the node, so it gets a handle: a
    // placeholder address in 0.0.0.0/8.
    if nat::is_either_behind_nat(intent, host.me, id) || host.protection.ambiguous.contains(&row.datapath_addr) {
        return Ok(nat::placeholder_address(id));
    }

    let remote = row.datapath_addr;
    if host.vtep.is_ipv4() == remote.is_ipv4() {
        return Ok(remote);
    }
    Err((
        format!("its data-path address is {remote}, and this node's {}", host.vtep),
        "use a datapath.address of one family on all nodes",
    ))
}

/// The data-path addresses that several members claim, or that look like a handle. The eBPF maps name members by
/// address, so a member could otherwise send and receive as another by claiming its address.
pub(crate) fn ambiguous_addresses(intent: &Intent, facts: &Facts) -> BTreeSet<IpAddr> {
    let is_handle = |address: &IpAddr| matches!(address, IpAddr::V4(v4) if v4.octets()[0] == 0);
    let mut seen = BTreeSet::new();
    let claimed = intent
        .nodes
        .keys()
        .filter_map(|id| Some(node_row(facts, *id)?.datapath_addr));
    claimed
        .filter(|address| !seen.insert(*address) || is_handle(address))
        .collect()
}

/// Describes the members that this node cannot tunnel to. Their blocks are unreachable here, and their endpoints are
/// not used as backends.
pub(crate) fn unreachable_nodes(intent: &Intent, facts: &Facts, host: &HostFacts) -> Vec<Problem> {
    let others = intent.nodes.iter().filter(|(id, _)| **id != host.me);
    let mut problems: Vec<Problem> = others
        .filter_map(|(id, node)| {
            let (why, hint) = tunnel_destination(intent, host, *id, node_row(facts, *id)?).err()?;
            let message = format!("node {} ({id}) is not reached through networks: {why}", node.hostname);
            Some(Problem::new(message, hint).caused_by(Cause::NodeAddress))
        })
        .collect();

    let more = problems.len().saturating_sub(MAX_LISTED);
    problems.truncate(MAX_LISTED);
    if more > 0
        && let Some(last) = problems.last_mut()
    {
        last.message.push_str(&format!(" (and {more} more nodes)"));
    }
    problems
}

/// The addresses that this host may send from, with the tunnel source first.
fn host_addresses(host: &HostFacts) -> impl Iterator<Item = IpAddr> {
    let devices = host.uplinks.iter().filter_map(|name| host.devices.get(name));
    let own = devices.flatten().filter(|address| !host.floating.contains(address));
    [host.vtep].into_iter().chain(own.copied())
}

/// This host's IPv4 address: the tunnel source, or else an uplink's address.
pub(super) fn host_ipv4(host: &HostFacts) -> Option<Ipv4Addr> {
    host_addresses(host).find_map(|address| match address {
        IpAddr::V4(address) if !address.is_loopback() => Some(address),
        _ => None,
    })
}

/// The same for IPv6.
pub(super) fn host_ipv6(host: &HostFacts) -> Option<Ipv6Addr> {
    host_addresses(host).find_map(|address| match address {
        IpAddr::V6(address) if !address.is_loopback() => Some(address),
        _ => None,
    })
}

/// False while the host has lost the address that [`host_ipv4`] names.
pub(super) fn holds_ipv4(host: &HostFacts) -> bool {
    host_ipv4(host).is_some_and(|own| host.addresses.contains(&IpAddr::V4(own)))
}

#[cfg(test)]
mod tests {
    use netd_gossip::testing::members;

    use model::row::Datapath;

    use super::*;

    fn host_facts(vtep: &str, datapath: Datapath, eth0: &[&str]) -> HostFacts {
        HostFacts {
            me: NodeId(1),
            datapath,
            vtep: vtep.parse().unwrap(),
            vxlan_port: 4789,
            underlay_mtu: 1500,
            uplinks: ["eth0".to_owned()].into(),
            ingress_devices: Default::default(),
            reply_tables: Default::default(),
            local_routes: Default::default(),
            direct_tunnel: false,
            unused_networks: Default::default(),
            released: Default::default(),
            forwarding_in_iptables: Default::default(),
            closed_to_ipv6: Default::default(),
            egress: Default::default(),
            floating: Default::default(),
            protection: Default::default(),
            addresses: Default::default(),
            devices: [("eth0".to_owned(), eth0.iter().map(|a| a.parse().unwrap()).collect())].into(),
            ifindex: Default::default(),
        }
    }

    #[test]
    fn nodes_of_one_family_reach_each_other_and_the_others_are_named() {
        let (intent, facts) = members(&["fd18::1", "fd18::2", "198.18.0.3"]);
        let remotes = |host: &HostFacts| {
            let desired = crate::desired::network::desired_overlay(&intent, &facts, host, &Default::default());
            let at = |(id, r): (&NodeId, &overlay::RemoteNode)| (id.0, r.vtep.to_string());
            desired.remotes.iter().map(at).collect::<Vec<_>>()
        };
        let six = host_facts("fd18::1", Datapath::Ipvs, &["fd18::1"]);
        assert_eq!(remotes(&six), [(2, "fd18::2".to_owned())]);
        let warnings = unreachable_nodes(&intent, &facts, &six);
        assert_eq!(
            model::problem::error_lines(&warnings),
            [
                "node h3 (@3) is not reached through networks: its data-path address is 198.18.0.3, and this node's fd18::1; hint: use a datapath.address of one family on all nodes"
            ]
        );
        let four = host_facts("198.18.0.1", Datapath::Ipvs, &["198.18.0.1"]);
        assert_eq!(remotes(&four), [(3, "198.18.0.3".to_owned())]);
        assert!(
            unreachable_nodes(&intent, &facts, &four)[0]
                .message
                .starts_with("node h2 (@2)")
        );
        let programs = host_facts("fd18::1", Datapath::Ebpf, &["fd18::1"]);
        assert_eq!(remotes(&programs), remotes(&six));
        assert_eq!(unreachable_nodes(&intent, &facts, &programs), warnings);
    }

    #[test]
    fn a_claimed_address_gives_no_member_the_name_of_another() {
        let (intent, facts) = members(&["198.18.0.1", "198.18.0.2", "198.18.0.2", "0.0.0.2", "198.18.0.5"]);
        let mut host = host_facts("198.18.0.1", Datapath::Ebpf, &[]);
        host.protection.ambiguous = ambiguous_addresses(&intent, &facts);
        let desired = crate::desired::network::desired_overlay(&intent, &facts, &host, &Default::default());
        let names = Vec::from_iter(desired.remotes.values().map(|remote| remote.vtep.to_string()));
        assert_eq!(names, ["0.0.0.2", "0.0.0.3", "0.0.0.4", "198.18.0.5"]);
    }

    #[test]
    fn of_many_some_are_named_and_the_rest_is_counted() {
        let at = [
            "fd18::1",
            "198.18.0.2",
            "198.18.0.3",
            "198.18.0.4",
            "198.18.0.5",
            "198.18.0.6",
        ];
        let (intent, facts) = members(&at);
        let warnings = unreachable_nodes(&intent, &facts, &host_facts("fd18::1", Datapath::Ipvs, &[]));
        assert_eq!(warnings.len(), MAX_LISTED);
        assert!(
            warnings[2].message.contains("h4") && warnings[2].message.contains("2 more"),
            "{warnings:?}"
        );
    }

    #[test]
    fn tasks_have_what_the_outer_headers_leave() {
        let (intent, facts) = members(&["fd18::1"]);
        let mtu = |vtep: &str, underlay_mtu| {
            let host = HostFacts {
                underlay_mtu,
                ..host_facts(vtep, Datapath::Ipvs, &[])
            };
            let desired = crate::desired::network::desired_overlay(&intent, &facts, &host, &Default::default());
            desired.node.unwrap().mtu
        };
        assert_eq!((mtu("198.18.0.1", 1500), mtu("fd18::1", 1500)), (1450, 1430));
        assert_eq!((mtu("198.18.0.1", 68), mtu("fd18::1", 68)), (576, 576));
        assert_eq!((mtu("198.18.0.1", 9000), mtu("fd18::1", 9000)), (8950, 8930));
    }

    #[test]
    fn what_a_host_sends_into_networks_comes_from_an_address_of_its_own() {
        let own = |vtep: &str, eth0: &[&str]| {
            let mut host = host_facts(vtep, Datapath::Ipvs, eth0);
            let floating = ["9.0.0.1", "2001:2::1"].map(|a| a.parse().unwrap());
            host.add_floating(&[("eth0".to_owned(), floating.into())].into());
            let text = |a: Option<IpAddr>| a.map(|a| a.to_string()).unwrap_or_default();
            (
                text(host_ipv4(&host).map(IpAddr::V4)),
                text(host_ipv6(&host).map(IpAddr::V6)),
            )
        };
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        assert_eq!(own("198.18.0.1", &["198.18.0.1"]), pair("198.18.0.1", ""));
        // The underlay's address wins, although another sorts first.
        let both = ["10.0.0.1", "198.18.0.1", "2001:db8::1", "fd18::1"];
        assert_eq!(own("198.18.0.1", &both), pair("198.18.0.1", "2001:db8::1"));
        assert_eq!(own("fd18::1", &both), pair("10.0.0.1", "fd18::1"));
        assert_eq!(own("fd18::1", &["fd18::1"]), pair("", "fd18::1"));
    }
}
