//! Other programs' chains that drop whatever no rule accepts, and rules that published ports bypass.

use kernel::firewall::foreign_chains::{RefusingChain, refusing};
use model::{
    Intent,
    api::{BypassedRules, Finding, PortGuard},
    bypass::Bypass,
};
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

/// A warning for each service whose ports bypass rules of this host.
pub fn bypassed_rules(intent: &Intent, hostname: &str, guards: &[PortGuard]) -> Vec<Finding> {
    const MAX_SERVICES: usize = 16;
    let hosts = [BypassedRules {
        nodes: vec![hostname.to_owned()],
        guards: guards.to_vec(),
    }];
    let warnings = intent.services.iter().filter_map(|(name, service)| {
        let bypass = Bypass::of_service(service, &hosts)?;
        Some(Check::FIREWALL.warning(format!("service {name}: {bypass}"), bypass.command(name)))
    });
    warnings.take(MAX_SERVICES).collect()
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
