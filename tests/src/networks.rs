//! Steps with the addresses of a network.

use anyhow::ensure;
use lab::Host;

/// Gives the free addresses of a small network to services without tasks. Unlike reservations, these never expire.
pub fn exhaust_network(host: &Host, network: &str) -> anyhow::Result<()> {
    for n in 0..16 {
        let said = host.netctl(&format!(
            "service create {network}-filler{n} --network {network} --detach"
        ))?;
        if !said.success() {
            ensure!(said.stderr.contains("--subnet-add"), "{said:?}");
            return Ok(());
        }
    }
    anyhow::bail!("the network {network} does not fill up")
}
