//! Checks that tunnel packets leave with the source address that the other nodes expect.
//!
//! Peers accept tunnel packets only from a node's data-path address. On older kernels, an eBPF program cannot
//! set the source, so the host's route chooses it, and may choose another address.

use std::net::IpAddr;

use kernel::{bpf::probe::can_set_tunnel_source, rtnl::Rtnl};
use model::api::Finding;
use netd_util::shell::Word;

use crate::check::Check;

/// Returns a failure for the first peer whose route has the wrong source, if this kernel has that limitation.
///
/// `local` is the tunnel's local address, and `peers` are the other nodes' data-path addresses.
pub fn examine(local: IpAddr, peers: &[IpAddr]) -> Option<Finding> {
    match can_set_tunnel_source() {
        Ok(false) => compare_routes(local, peers),
        Ok(true) | Err(_) => None,
    }
}

fn compare_routes(local: IpAddr, peers: &[IpAddr]) -> Option<Finding> {
    let mut rtnl = Rtnl::open().ok()?;
    let mut peers = peers.iter().filter(|peer| peer.is_ipv4() == local.is_ipv4());
    peers.find_map(|peer| {
        let route = rtnl.route_to(*peer).ok()?;
        let source = route.source.filter(|source| *source != local)?;

        let flags = route.via.map(|via| format!(" via {via}")).unwrap_or_default();
        Some(Check::ADDRESS.failed(
            format!(
                "this kernel sends tunnel packets to {peer} from the route's source {source}, not from the data-path address {local}, so that node drops them"
            ),
            format!(
                "ip route replace {peer}{flags} dev {} src {local}\nor set datapath.mode = \"ipvs\", or use Linux 6.0", Word(&route.link.name)),
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn sh(line: &str) {
        assert!(
            Command::new("sh").args(["-ec", line]).status().unwrap().success(),
            "{line}"
        );
    }

    #[test]
    fn a_route_with_another_source_is_named_until_the_fix_is_applied() {
        let [first, second, peer] = [1, 2, 9].map(|host| IpAddr::from([198, 18, 0, host]));
        kernel::netns::run_in_new(|| {
            sh("ip link add near up type veth peer far; ip link set far up; for n in 1 2; do ip addr add 198.18.0.$n/24 dev near; done");
            assert_eq!(compare_routes(first, &[peer]), None);
            let finding = compare_routes(second, &[peer]).unwrap();
            sh(finding.fix.lines().next().unwrap());
            assert_eq!(compare_routes(second, &[peer]), None);
        })
        .unwrap();
    }
}
