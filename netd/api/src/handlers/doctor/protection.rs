//! Finds out what the setting `protection=strict` would change in this cluster, for the doctor's check `safety`.
//! Once it is set, the check `workers` names the addresses that it distrusts.

use cluster::floating::moved::Rivals;
use model::{Intent, Name, bypass::Bypass, link_local};
use netd_lifecycle::ClusterMember;
use policy::{End, identity::has_unconfirmed_address};

use crate::forward::stream_query::query_leader;

/// Returns a clause for each effect, which completes "with strict, ...".
pub(super) async fn list_effects(member: &ClusterMember) -> Vec<String> {
    let intent = member.intent();
    if intent.fields.cluster.strict_protection {
        return Vec::new();
    }

    let mut effects = Vec::new();
    let rules = policy::RuleSet::new(&intent);
    for (id, node) in &intent.nodes {
        if has_unconfirmed_address(&intent, *id) && has_rule_for_nodes(&rules) {
            effects.push(format!(
                "the rules for `nodes` would not cover the unconfirmed address of {}",
                node.hostname
            ));
        }
    }
    for bypass in rules.bypasses() {
        let clients = join_names(&bypass.clients);
        effects.push(format!(
            "policy would deny {clients} the published port {} of {}",
            bypass.port, bypass.server
        ));
    }

    for address in intent.fields.cluster.address_movers.keys() {
        if !Rivals::of(&intent.fields.cluster, *address).is_empty() {
            effects.push(format!("the translated address {address} would need a node of its own"));
        }
    }

    match query_leader(member, "/v1/cluster/bypassed-rules", |manager| {
        manager.bypassed_rules(&intent)
    })
    .await
    {
        Ok(hosts) => {
            let services = intent.services.values();
            effects
                .extend(services.filter_map(|service| Bypass::of_ports(&service.published(), &hosts)?.strict_effect()));
        }
        Err(e) => effects.push(format!(
            "the hosts' rules in DOCKER-USER would hold, which are not known now ({})",
            e.message
        )),
    }

    let mut second_writers = cluster::volumes::unguarded_writers(&intent);
    second_writers.retain(|notice| {
        let service = intent.services.get(&notice.service);
        service.is_some_and(|service| cluster::volumes::stays_with_all(&intent, &service.spec))
    });
    if !second_writers.is_empty() {
        effects.push(format!(
            "{} would not start again beside another writer of the same files",
            join_names(second_writers.iter().map(|notice| &notice.service))
        ));
    }

    let services = link_local::services_losing_metadata(&intent);
    if !services.is_empty() {
        effects.push(format!(
            "{} would not reach a cloud's metadata over IPv6",
            join_names(services)
        ));
    }
    effects
}

/// Describes each worker's address that strict protection leaves out of `nodes`, if a rule of policy names those.
///
/// A node behind NAT is left out, because other nodes do not reach its address anyway.
pub(super) fn describe_uncovered_addresses(intent: &Intent) -> Vec<String> {
    if !intent.fields.cluster.strict_protection || !has_rule_for_nodes(&policy::RuleSet::new(intent)) {
        return Vec::new();
    }

    let mut lines = Vec::new();
    for (id, node) in intent.nodes.iter().filter(|(id, _)| !intent.fields.is_behind_nat(**id)) {
        if let Some(claimed) = node.machine.address
            && let Some(source) = intent.fields.node(*id).connects_from
            && has_unconfirmed_address(intent, *id)
        {
            lines.push(format!(
                "the confined worker {} names {claimed} as its address but connects from {source}, so the rules for `nodes` do not cover {claimed}",
                node.hostname
            ));
        }
    }
    lines
}

fn has_rule_for_nodes(rules: &policy::RuleSet<'_>) -> bool {
    let mut rules = rules.rules.iter();
    rules.any(|(rule, _)| rule.from == End::Nodes || rule.to == End::Nodes)
}

fn join_names<'a>(names: impl IntoIterator<Item = &'a Name>) -> String {
    Vec::from_iter(names.into_iter().map(Name::as_str)).join(", ")
}
