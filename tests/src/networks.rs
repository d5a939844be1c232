//! Steps with the addresses of a network.

use anyhow::ensure;
use lab::Host;

/// Reserves addresses of a small network on `host` until netd refuses one. They stay reserved for two minutes.
pub fn exhaust_network(host: &Host, network: &str) -> anyhow::Result<()> {
    let url = format!("http://netd/v1/networks/{network}/reservations");
    let curl = "curl -s --fail-with-body --fail-early -X POST --unix-socket /run/netd/netd.sock";
    let argv: Vec<&str> = curl.split(' ').chain([url.as_str(); 64]).collect();
    // In batches, since a command has a time limit.
    for _ in 0..5 {
        let answers = host.run(&argv)?;
        if !answers.success() {
            ensure!(answers.stdout.contains("--subnet-add"), "{answers:?}");
            return Ok(());
        }
    }
    anyhow::bail!("the network {network} does not fill up")
}
