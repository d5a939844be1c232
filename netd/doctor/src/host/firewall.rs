//! Other programs' chains that drop whatever no rule accepts, and rules that published ports bypass.

use kernel::firewall::foreign_chains::{RefusingChain, client_filters, refusing};
use model::{Name, api::Finding};
use netd_config::Config;

use crate::check::Check;

/// `obstacles` are the chains that the reconciler could not open. It is `None` without a reconciler, and then no probes
/// test the ports either.
pub fn examine(config: &Config, obstacles: Option<&[String]>) -> Vec<Finding> {
    Check::FIREWALL.problems(
        obstacles.unwrap_or_default(),
        match refusing() {
            Ok(chains) => judge(config, &chains, obstacles.is_some()),
            Err(e) => Check::FIREWALL.unobserved(&e),
        },
    )
}

/// For a node with eBPF. `unguarded` are the services that publish a port to every client.
pub fn bypassed_rules(unguarded: &[&Name]) -> Option<Finding> {
    let first = unguarded.first()?;
    let chains = client_filters().ok().filter(|chains| !chains.is_empty())?;
    let more = match unguarded.len() - 1 {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(Check::FIREWALL.warning(
        format!(
            "rules in {} refuse some clients, but with eBPF no forwarding rule sees the published ports of service {first}{more}",
            chains.join(", ")
        ),
        format!("netctl service update {first} --allow-from SUBNET\nor set datapath.mode = \"ipvs\""),
    ))
}

fn judge(config: &Config, chains: &[RefusingChain], in_cluster: bool) -> Finding {
    let names: Vec<&str> = chains.iter().map(|chain| chain.name.as_str()).collect();
    let drop = format!("packets are dropped by default in {}", names.join(", "));
    if chains.is_empty() {
        Check::FIREWALL.ok("no other program's chain drops packets by default")
    } else if !in_cluster && chains.iter().any(|chain| chain.input) {
        let (rpc, gossip) = (config.cluster.listen.port(), config.cluster.gossip_port);
        let fix = format!("accept {rpc}/tcp, {gossip}/tcp and {gossip}/udp from the other nodes, unless you have");
        Check::FIREWALL.warning(drop, fix)
    } else {
        Check::FIREWALL.ok(format!("{drop}; rules there accept netd's tasks and its tunnel"))
    }
}
