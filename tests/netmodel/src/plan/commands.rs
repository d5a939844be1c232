//! The netctl commands that lead from one cluster to another.

use std::collections::BTreeSet;

use super::Action;
use crate::spec::machines::METADATA;
use crate::spec::{
    Binding, Cluster, Egress, Network, NetworkId, Node, Party, PolicyMode, PublishMode, PublishedPorts, Rule,
    RulePorts, Service, ServiceId,
};

/// The program of the tasks. The rig links it to this path on each machine.
pub const AGENT: &str = "/run/netmodel-agent";

/// These flags keep updates short. No prediction depends on them.
const QUICK_UPDATES: &str =
    "--update-parallelism 0 --update-monitor 0s --rollback-parallelism 0 --rollback-monitor 0s --drain-timeout 200ms";

/// These flags replace a service's program by one that fails. The rollback restores the former values.
const FAIL_AND_ROLL_BACK: &str = "--update-monitor 60s --update-failure-action rollback -- /bin/false";

/// One action, and the cluster that the user has asked for once it has run.
#[derive(Debug, Clone)]
pub struct Step {
    pub action: Action,
    pub cluster: Cluster,
}

impl Step {
    fn netctl(command: String, cluster: Cluster) -> Step {
        let action = Action::Netctl(command);
        Step { action, cluster }
    }
}

/// The commands that turn `from` into `to`. A network, and the nodes of a service, cannot change.
pub fn steps(from: &Cluster, to: &Cluster) -> Vec<Step> {
    let mut script = Script {
        cluster: from.clone(),
        steps: Vec::new(),
    };

    script.change_settings(to);
    script.add_floating_addresses(to);
    script.add_and_change_networks(to);
    script.remove_rules(to);
    script.add_and_change_services(to);
    script.remove_services(to);
    script.add_rules(to);
    script.remove_networks_and_floating_addresses(to);
    script.steps
}

/// An update of the service `id` to `new` that fails, and then the update that lifts the guards which it has left.
pub fn fail_and_restore(cluster: &Cluster, id: ServiceId, new: &Service) -> Vec<Step> {
    let old = &cluster.services[&id];
    let kept = cluster.service_after_rollback(id, new);
    let flags = changed_options(old, new).join(" ");
    let mut steps = vec![Step {
        action: Action::FailingUpdate(format!("service update {id} {flags} {FAIL_AND_ROLL_BACK}")),
        cluster: cluster.with_service(id, kept.clone()),
    }];

    if kept != *old {
        steps.push(Step::netctl(update_service(id, &kept, old), cluster.clone()));
    }
    steps
}

/// An update of the service `id` to `new`, and then the explicit rollback that undoes all of it.
pub fn update_and_undo(cluster: &Cluster, id: ServiceId, new: &Service) -> Vec<Step> {
    let update = update_service(id, &cluster.services[&id], new);
    vec![
        Step::netctl(update, cluster.with_service(id, new.clone())),
        Step::netctl(format!("service rollback {id}"), cluster.clone()),
    ]
}

struct Script {
    cluster: Cluster,
    steps: Vec<Step>,
}

impl Script {
    /// Records the command for a change that the caller has just made to [`Script::cluster`].
    fn push(&mut self, command: String) {
        self.steps.push(Step::netctl(command, self.cluster.clone()));
    }

    fn change_settings(&mut self, to: &Cluster) {
        let on_or_off = |is_on| if is_on { "on" } else { "off" };
        if self.cluster.encryption != to.encryption {
            self.cluster.encryption = to.encryption;
            self.push(format!("cluster update encryption={}", on_or_off(to.encryption)));
        }
        if self.cluster.nat64 != to.nat64 {
            self.cluster.nat64 = to.nat64;
            self.push(format!("cluster update nat64={}", on_or_off(to.nat64)));
        }
        if self.cluster.has_ban != to.has_ban {
            self.cluster.has_ban = to.has_ban;
            self.steps.push(Step {
                action: Action::SetBan(to.has_ban),
                cluster: self.cluster.clone(),
            });
        }
    }

    fn add_floating_addresses(&mut self, to: &Cluster) {
        for address in &to.floating {
            if self.cluster.floating.insert(*address) {
                self.push(format!("address add {address}"));
            }
        }
    }

    fn add_and_change_networks(&mut self, to: &Cluster) {
        for (name, network) in &to.networks {
            match self.cluster.networks.insert(name, network.clone()) {
                None => self.push(create_network(name, network)),
                Some(old) if old != *network => self.push(format!(
                    "network update {name} --policy-in {} --policy-out {}",
                    mode(Some(network.policy_in)),
                    mode(Some(network.policy_out))
                )),
                Some(_) => {}
            }
        }
    }

    fn remove_rules(&mut self, to: &Cluster) {
        for rule in &self.cluster.rules - &to.rules {
            self.cluster.rules.remove(&rule);
            self.push(format!("policy rm {}", rule_words(&rule)));
        }
    }

    fn add_rules(&mut self, to: &Cluster) {
        for rule in &to.rules - &self.cluster.rules {
            self.cluster.rules.insert(rule);
            self.push(format!("policy allow {}", rule_words(&rule)));
        }
    }

    /// The gateway has the lowest number, and so comes before its users.
    fn add_and_change_services(&mut self, to: &Cluster) {
        for (id, service) in &to.services {
            match self.cluster.services.insert(*id, service.clone()) {
                None => self.push(create_service(*id, service)),
                Some(old) if old != *service => self.push(update_service(*id, &old, service)),
                Some(_) => {}
            }
        }
    }

    /// The gateway goes after its users.
    fn remove_services(&mut self, to: &Cluster) {
        for id in Vec::from_iter(self.cluster.services.keys().rev().copied()) {
            if !to.services.contains_key(&id) {
                self.cluster.services.remove(&id);
                self.push(format!("service rm {id}"));
            }
        }
    }

    fn remove_networks_and_floating_addresses(&mut self, to: &Cluster) {
        for name in Vec::from_iter(self.cluster.networks.keys().copied()) {
            if !to.networks.contains_key(name) {
                self.cluster.networks.remove(name);
                self.push(format!("network rm {name}"));
            }
        }
        for address in &self.cluster.floating - &to.floating {
            self.cluster.floating.remove(&address);
            self.push(format!("address rm {address}"));
        }
    }
}

fn create_network(name: NetworkId, network: &Network) -> String {
    let mut words = vec![format!("network create {name}")];
    words.extend(network.subnets.v4.map(|subnet| format!("--subnet {subnet}")));
    words.extend(network.subnets.v6.map(|subnet| format!("--subnet6 {subnet}")));
    words.extend(network.internal.then(|| "--internal".to_owned()));
    for (flag, value) in [("--policy-in", network.policy_in), ("--policy-out", network.policy_out)] {
        words.extend((value != PolicyMode::Off).then(|| format!("{flag} {}", mode(Some(value)))));
    }
    words.join(" ")
}

fn create_service(id: ServiceId, service: &Service) -> String {
    let plain = Service {
        replicas: 1,
        ..Service::default()
    };
    format!(
        "service create {id} {QUICK_UPDATES} {}",
        changed_flags(id, &plain, service)
    )
}

fn update_service(id: ServiceId, old: &Service, new: &Service) -> String {
    format!("service update {id} {}", changed_flags(id, old, new))
}

fn changed_flags(id: ServiceId, old: &Service, new: &Service) -> String {
    let mut flags = changed_options(old, new);
    if old.listeners != new.listeners || old.gateway != new.gateway {
        flags.push(format!("-- {}", program(id, new)));
    }
    flags.join(" ")
}

/// The flags for all changes except that of the program.
fn changed_options(old: &Service, new: &Service) -> Vec<String> {
    let mut flags = Vec::new();
    if old.networks != new.networks {
        flags.extend(new.networks.iter().map(|network| format!("--network {network}")));
    }
    if old.replicas != new.replicas {
        flags.push(format!("--replicas {}", new.replicas));
    }
    if old.nodes != new.nodes {
        flags.extend(placement_flags(&new.nodes));
    }

    flags.extend(port_flags(old, new));
    flags.extend(name_flags(old, new));

    if old.policy_in != new.policy_in {
        flags.push(format!("--policy-in {}", mode(new.policy_in)));
    }
    if old.policy_out != new.policy_out {
        flags.push(format!("--policy-out {}", mode(new.policy_out)));
    }
    if old.egress != new.egress {
        flags.push(format!("--egress {}", way_out(new.egress)));
    }
    if old.gateway != new.gateway {
        flags.push(format!("--gateway={}", new.gateway));
    }
    if old.label_rules != new.label_rules {
        flags.push(label_flag(&new.label_rules));
    }
    match (old.opens_metadata, new.opens_metadata) {
        (false, true) => flags.extend(METADATA.iter().map(|address| format!("--allow-link-local {address}"))),
        (true, false) => flags.push("--allow-link-local none".to_owned()),
        _ => {}
    }
    flags
}

fn label_flag(rules: &BTreeSet<Rule>) -> String {
    if rules.is_empty() {
        return "--label-rm netd.allow.from".to_owned();
    }

    let clients = rules
        .iter()
        .map(|rule| party_word(rule.client) + &ports_suffix(rule.ports));
    format!("--label netd.allow.from={}", Vec::from_iter(clients).join(","))
}

fn placement_flags(nodes: &BTreeSet<Node>) -> Vec<String> {
    if let (1, Some(node)) = (nodes.len(), nodes.first()) {
        return vec![format!("--constraint node.hostname=={node}")];
    }

    let others = Node::ALL.into_iter().filter(|node| !nodes.contains(node));
    let constraints = others.map(|node| format!("--constraint node.hostname!={node}"));
    constraints.chain(["--max-per-node 1".to_owned()]).collect()
}

fn port_flags(old: &Service, new: &Service) -> Vec<String> {
    let mut flags = Vec::new();
    if old.ports != new.ports {
        // An empty value removes the former ports.
        flags.extend((!old.ports.is_empty()).then(|| "-p ''".to_owned()));
        flags.extend(new.ports.iter().map(|ports| format!("-p {}", port_words(ports))));
    }
    if old.allow_from != new.allow_from {
        let ranges = Vec::from_iter(new.allow_from.iter().map(ToString::to_string));
        let list = if ranges.is_empty() {
            "all".to_owned()
        } else {
            ranges.join(",")
        };
        flags.push(format!("--allow-from {list}"));
    }
    if old.masquerade != new.masquerade {
        flags.push(format!(
            "--source-ip {}",
            if new.masquerade { "masquerade" } else { "preserve" }
        ));
    }
    flags
}

fn name_flags(old: &Service, new: &Service) -> Vec<String> {
    let mut flags = Vec::new();
    if old.dnsrr != new.dnsrr {
        flags.push(format!("--endpoint-mode {}", if new.dnsrr { "dnsrr" } else { "vip" }));
    }

    // An alias applies to the networks that the service has when it gets the alias.
    match (old.alias, new.alias) {
        (_, Some(alias)) if old.alias.is_none() || old.networks != new.networks => {
            flags.push(format!("--alias {alias}"))
        }
        (Some(alias), None) => flags.push(format!("--alias-rm {alias}")),
        _ => {}
    }
    flags
}

fn port_words(ports: &PublishedPorts) -> String {
    let span = |first: u16, last: u16| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    };
    let published = span(*ports.published.start(), *ports.published.end());
    let targets = span(*ports.targets().start(), *ports.targets().end());
    let address = match ports.binding {
        Binding::All => String::new(),
        Binding::Address(address) if address.is_ipv6() => format!("[{address}]:"),
        Binding::Address(address) => format!("{address}:"),
        Binding::Uplink => "eth0:".to_owned(),
    };
    let mode = if ports.mode == PublishMode::Host {
        ",mode=host"
    } else {
        ""
    };
    format!("{address}{published}:{targets}/{}{mode}", ports.protocol)
}

fn way_out(egress: Egress) -> String {
    match egress {
        Egress::Node => "none".to_owned(),
        Egress::Addresses(addresses) => Vec::from_iter(addresses.iter().map(|address| address.to_string())).join(","),
        Egress::Gateway(gateway) => gateway.to_string(),
    }
}

fn program(id: ServiceId, service: &Service) -> String {
    let mut words = vec![AGENT.to_owned()];
    for (flag, ipv6) in [("--listen", true), ("--listen-v4", false)] {
        let listeners = service.listeners.iter().filter(|listener| listener.ipv6 == ipv6);
        let ports = Vec::from_iter(listeners.map(|listener| listener.port.to_string()));
        words.extend((!ports.is_empty()).then(|| format!("{flag} {}", ports.join(","))));
    }
    words.extend(service.gateway.then(|| format!("--gateway {}", id.0)));
    words.join(" ")
}

fn mode(mode: Option<PolicyMode>) -> &'static str {
    match mode {
        None => "default",
        Some(PolicyMode::Off) => "off",
        Some(PolicyMode::Audit) => "audit",
        Some(PolicyMode::Enforce) => "enforce",
    }
}

/// A rule as netctl takes it, such as `s1 s2:80/tcp`.
pub fn rule_words(rule: &Rule) -> String {
    format!(
        "{} {}{}",
        party_word(rule.client),
        party_word(rule.server),
        ports_suffix(rule.ports)
    )
}

fn party_word(party: Party) -> String {
    match party {
        Party::Service(id) => id.to_string(),
        Party::Network(name) => format!("network:{name}"),
        Party::Nodes => "nodes".to_owned(),
        Party::Outside => "outside".to_owned(),
        Party::Range(range) => range.to_string(),
    }
}

fn ports_suffix(ports: RulePorts) -> String {
    match ports {
        RulePorts::All => String::new(),
        RulePorts::AllOf(protocol) => format!("/{protocol}"),
        RulePorts::One(protocol, port) => format!(":{port}/{protocol}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Feature::*;
    use crate::plan::table;
    use crate::spec::tests::recipe;

    fn commands(from: &Cluster, to: &Cluster) -> Vec<String> {
        steps(from, to)
            .into_iter()
            .map(|step| step.action.to_string())
            .collect()
    }

    #[test]
    fn the_steps_end_at_the_wanted_cluster_and_then_stop() {
        let empty = Cluster::default();
        for cluster in table::clusters().iter().map(|recipe| recipe.cluster()) {
            assert_eq!(steps(&empty, &cluster).last().unwrap().cluster, cluster);
            assert_eq!(steps(&cluster, &empty).last().unwrap().cluster, empty);
            assert!(steps(&cluster, &cluster).is_empty());
        }
    }

    #[test]
    fn an_update_names_only_what_changes() {
        let before = recipe(&[], &[&[HostPorts]]).cluster();
        let after = recipe(&[], &[&[HostPorts, EgressByIpv4AddressOnly]]).cluster();
        assert_eq!(
            commands(&before, &after),
            ["netctl service update s0 --egress 198.18.0.11"]
        );
    }
}
