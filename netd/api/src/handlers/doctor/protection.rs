//! Finds out what the setting `protection=strict` would change in this cluster, for the doctor's check `safety`.

use model::{Name, bypass::Bypass, link_local};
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
    let has_rule_for_nodes = rules
        .rules
        .iter()
        .any(|(rule, _)| rule.from == End::Nodes || rule.to == End::Nodes);
    for (id, node) in &intent.nodes {
        if has_rule_for_nodes && has_unconfirmed_address(&intent, *id) {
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

    let services = link_local::services_losing_metadata(&intent);
    if !services.is_empty() {
        effects.push(format!(
            "{} would not reach a cloud's metadata over IPv6",
            join_names(services)
        ));
    }
    effects
}

fn join_names<'a>(names: impl IntoIterator<Item = &'a Name>) -> String {
    Vec::from_iter(names.into_iter().map(Name::as_str)).join(", ")
}
