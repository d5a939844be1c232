//! Other machines on the link that answer for this node's address.

use std::{collections::BTreeSet, error::Error, net::IpAddr};

use kernel::{rtnl::Rtnl, underlay::other_holders};
use model::{Mac, api::Finding};

use crate::check::Check;

pub fn examine(address: IpAddr) -> Finding {
    match rivals(address).map(|mut macs| macs.pop_first()) {
        Ok(None) => Check::ADDRESS.ok(format!("no other machine answers for {address}")),
        Ok(Some(mac)) => Check::ADDRESS.failed(
            format!("the machine with the MAC {mac} also answers for {address}"),
            "give one of the two another address",
        ),
        Err(e) => Check::ADDRESS.unobserved(&*e),
    }
}

fn rivals(address: IpAddr) -> Result<BTreeSet<Mac>, Box<dyn Error>> {
    let mut rtnl = Rtnl::open()?;
    let links = rtnl.links()?;
    let index = rtnl
        .addresses()?
        .iter()
        .find(|a| a.net.addr() == address)
        .map(|a| a.index);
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
        .filter(|r| r.is_default())
        .filter_map(|r| r.via)
        .collect();
    harmless.extend(
        rtnl.neighbours()?
            .iter()
            .filter(|n| gateways.contains(&n.address))
            .map(|n| n.mac),
    );
    Ok(&holders - &harmless)
}
