//! The doctor's checks `https` and `images`, which show the problems that the leader has with certificates and
//! with pushed images, and its warnings about open databases and about workers' unconfirmed addresses.

use model::{
    Intent,
    api::Finding,
    problem::{Cause, Explain},
};
use netd_doctor::{Check, assign_to_node, databases};
use netd_lifecycle::ClusterMember;
use policy::{End, RuleSet, identity::has_unconfirmed_address};

use crate::handlers::problems::leader;

/// Asks the leader for its problems. The check `https` appears only if a service uses HTTPS.
pub(super) async fn examine(member: &ClusterMember) -> Vec<Finding> {
    let problems = leader::read(member).await;
    let mut findings = Vec::new();

    if netd_https::has_routes(&member.intent()) {
        match &problems {
            Ok(problems) => {
                let if_none = Check::HTTPS.ok("no order has failed, and no certificate is near its end");
                // The failed requests of a route have their cause in its tasks.
                let of_https = problems
                    .iter()
                    .filter(|problem| matches!(problem.cause, Cause::Https | Cause::Tasks));
                findings.extend(Check::HTTPS.problems(&Vec::from_iter(of_https.cloned()), if_none));
            }
            Err(e) => findings.push(Check::HTTPS.unobserved(e.explain())),
        }
    }
    if let Ok(problems) = &problems {
        let of_images = problems.iter().filter(|problem| problem.cause == Cause::Image);
        findings.extend(of_images.map(|problem| Check::IMAGES.problem(problem)));
    }

    for (name, service) in &member.intent().services {
        for warning in databases::open_port_warnings(name, service) {
            findings.push(Check::DATABASES.problem(&warning));
        }
    }
    for (reason, remedy) in describe_distrusted_addresses(&member.intent()) {
        let fix = format!("if that address is not the worker's own, remove the node; otherwise {remedy}");
        findings.push(Check::WORKERS.warning(reason, fix));
    }

    assign_to_node(findings, &member.hostname, Some(member.me))
}

/// Describes each address of a confined worker that `--egress` or policy does not take for a node's, with the remedy.
pub(crate) fn describe_distrusted_addresses(intent: &Intent) -> Vec<(String, &'static str)> {
    let by_egress = cluster::address_claims::describe_unconfirmed(intent).into_iter();
    let by_policy = describe_uncovered_addresses(intent).into_iter();
    by_egress
        .map(|reason| (reason, "let such tasks call services by name"))
        .chain(by_policy.map(|reason| (reason, "add rules that name the address")))
        .collect()
}

/// Describes each worker's address that does not count among `nodes`, if a rule of policy names those.
///
/// A node behind NAT is left out, because other nodes do not reach its address anyway.
fn describe_uncovered_addresses(intent: &Intent) -> Vec<String> {
    let rules = RuleSet::new(intent).rules;
    if !rules
        .iter()
        .any(|(rule, _)| rule.from == End::Nodes || rule.to == End::Nodes)
    {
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
