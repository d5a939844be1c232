//! The check `address`: detects another machine on the local link that uses this node's IP address.

use std::{collections::BTreeSet, error::Error, net::IpAddr};

use kernel::{rtnl::Rtnl, underlay::other_holders};
use model::{Mac, api::Finding};

use crate::check::Check;

/// Asks the link who has `address`, and reports a failure if another machine responds.
pub fn examine(address: IpAddr) -> Finding {
    match conflicting_macs(address).map(|mut macs| macs.pop_first()) {
        Ok(None) => Check::ADDRESS.ok(format!("no other machine answers for {address}")),
        Ok(Some(mac)) => Check::ADDRESS.failed(
            format!("the machine with the MAC {mac} also answers for {address}"),
            "give one of the two another address",
        ),
        Err(e) => Check::ADDRESS.unobserved(kernel::explain(&*e)),
    }
}

/// Returns the MACs of other machines that claim `address`. The result is empty if the address is not on a
/// local device with a MAC, or is on loopback.
fn conflicting_macs(address: IpAddr) -> Result<BTreeSet<Mac>, Box<dyn Error>> {
    let mut rtnl = Rtnl::open()?;
    let links = rtnl.links()?;
    let index = rtnl
        .addresses()?
        .iter()
        .find(|assigned| assigned.net.addr() == address)
        .map(|assigned| assigned.index);
    let link = links.iter().find(|link| Some(link.index) == index && !link.loopback);
    let Some((index, mac)) = index.zip(link.and_then(|link| link.mac)) else {
        return Ok(BTreeSet::new());
    };

    let holders = other_holders(index, mac, address)?;

    // This host's other cards answer too, and the gateway of a cloud answers for every address.
    let mut harmless: BTreeSet<Mac> = links.iter().filter_map(|link| link.mac).collect();
    let gateways: BTreeSet<IpAddr> = rtnl
        .routes()?
        .iter()
        .filter(|route| route.is_default())
        .filter_map(|route| route.via)
        .collect();
    harmless.extend(
        rtnl.neighbours()?
            .iter()
            .filter(|neighbour| gateways.contains(&neighbour.address))
            .map(|neighbour| neighbour.mac),
    );
    Ok(&holders - &harmless)
}
