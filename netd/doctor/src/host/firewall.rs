//! The check `firewall`: finds conflicts between netd and the host's own packet filter.
//!
//! Another program's chain that drops by default may block netd's traffic. Conversely, a rule that is meant to guard
//! a published port may match none of its clients.

use kernel::firewall::foreign_chains::{FinalDrop, RefusingChain, find_final_drops, refusing_chains};
use model::{
    Intent,
    api::{BypassedRules, Finding, PortGuard},
    bypass::Bypass,
    problem::{Explain, Problem},
};
use netd_config::Config;

use crate::check::Check;

/// Reports the chains that drop packets by default.
///
/// `obstacles` describes the chains to which netd could not add its accept rules. It is `None` unless netd runs
/// in a cluster. No probes test the ports then, so a dropping input chain earns a warning.
pub fn examine(config: &Config, obstacles: Option<&[Problem]>) -> Vec<Finding> {
    let default_policies = match refusing_chains().and_then(|chains| Ok((chains, find_final_drops()?))) {
        // Outside a cluster, netd has not yet copied the exemptions of Swarm's tasks.
        Ok((_, drops)) if obstacles.is_some() && drops.iter().any(|drop| drop.stops_tasks) => Check::FIREWALL.warning(
            "DOCKER-USER ends with a DROP, and no rule there exempts the tasks' own connections",
            format!("{}  # for IPv6, with ip6tables", FinalDrop::REMEDY),
        ),
        Ok((chains, _)) => judge(config, &chains, obstacles.is_some()),
        Err(e) => Check::FIREWALL.unobserved(e.explain()),
    };
    Check::FIREWALL.problems(obstacles.unwrap_or_default(), default_policies)
}

/// Returns a warning for each service whose published ports bypass `guards`, this host's forwarding rules.
pub fn bypassed_rules(intent: &Intent, hostname: &str, guards: &[PortGuard]) -> Vec<Finding> {
    const MAX_WARNINGS: usize = 16;

    let hosts = [BypassedRules {
        nodes: vec![hostname.to_owned()],
        guards: guards.to_vec(),
    }];
    let warnings = intent.services.iter().filter_map(|(name, service)| {
        let bypass = Bypass::of_service(service, &hosts)?;
        Some(Check::FIREWALL.warning(format!("service {name}: {bypass}"), Bypass::command(name)))
    });
    warnings.take(MAX_WARNINGS).collect()
}

fn judge(config: &Config, chains: &[RefusingChain], in_cluster: bool) -> Finding {
    let names: Vec<&str> = chains.iter().map(|chain| chain.name.as_str()).collect();
    let reason = format!("packets are dropped by default in {}", names.join(", "));

    if chains.is_empty() {
        Check::FIREWALL.ok("no other program's chain drops packets by default")
    } else if !in_cluster && chains.iter().any(|chain| chain.input) {
        let rpc = config.cluster.listen.port();
        let gossip = config.cluster.gossip_port;
        let fix = format!("accept {rpc}/tcp, {gossip}/tcp and {gossip}/udp from the other nodes, unless you have");
        Check::FIREWALL.warning(reason, fix)
    } else {
        Check::FIREWALL.ok(format!("{reason}; rules there accept netd's tasks and its tunnel"))
    }
}
