//! Firewalls that pass only the ports which a swarm needs: 2377, 7946 and 4789.

use anyhow::Result;
use lab::Lab;

/// A node's own firewall. It also passes the responses to the node's connections, and IPv6's neighbour discovery.
const ON_NODE: &str = "
table inet swarm {
    chain input {
        type filter hook input priority filter; policy drop;
        iif lo accept
        ct state established,related accept
        icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
        tcp dport { 2377, 7946 } accept
        udp dport { 7946, 4789 } accept
    }
}";

/// netd opens its tunnel's port in a node's own firewall, whichever port that is. So the switch filters the packets
/// between the nodes too, like the security group of a cloud. Its ports have the names of their hosts.
const ON_SWITCH: &str = r#"
table bridge swarm {
    chain forward {
        type filter hook forward priority filter;
        iifname { "n1", "n2" } oifname { "n1", "n2" } jump between_nodes
    }
    chain between_nodes {
        ether type arp accept
        icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
        tcp dport { 2377, 7946 } accept
        tcp sport { 2377, 7946 } accept
        udp dport { 7946, 4789 } accept
        drop
    }
}"#;

pub(super) fn pass_only_the_ports_of_swarm(lab: &Lab) -> Result<()> {
    let nodes = lab.nodes().iter().map(|node| (node, ON_NODE));
    for (host, rules) in nodes.chain([(lab.switch(), ON_SWITCH)]) {
        host.script(r#"echo "$1" | nft -f -"#, &[rules])?;
    }
    Ok(())
}
