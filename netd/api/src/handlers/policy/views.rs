//! Shows the rules of network policy, and the traffic that they have allowed or denied.
//!
//! Each node's kernel counts traffic by *edge*, a combination of source, destination and ports. A *gap* is a
//! message that explains why a node's counts are missing or incomplete.

use std::collections::BTreeMap;

use axum::{Extension, extract::State};
use cluster::view;
use kernel::bpf::policy::Counters;
use model::{
    ApiError, Intent,
    api::{CallerRole, Done, NodePolicy, PolicyAnswer, PolicyModes, PolicyQuestion, PolicyRule, PolicyView},
    problem::Explain,
};
use netd_gossip::{facts::Facts, outage};
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeCall};
use policy::{Route, RuleSet, edges, frozen, modes};

use super::client_facts::describe_client;
use crate::{
    ApiState,
    handlers::trace::RemoteNodes,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
};

/// The most edges in a node's response, so that a port scan cannot make it too large to pass between nodes.
const MAX_EDGES: usize = 2_000;

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    netd_support::sync::spawn_blocking(work)
        .await
        .map_err(|e| ApiError::internal("policy", e))
}

/// The cluster's rules, with the ports that its VIPs keep now.
fn current_rules<'a>(intent: &'a Intent, facts: &Facts) -> RuleSet<'a> {
    RuleSet::new(intent).with_kept_ports(view::kept_ports::all(intent, facts))
}

/// Reads this node's counters from the kernel, with the busiest edges first.
pub(crate) async fn read(member: &ClusterMember) -> Result<NodePolicy, ApiError> {
    let intent = member.intent();
    let facts = member.facts();
    let pin_dir = member.config.policy_pin_dir();
    let cannot_enforce = member.reconciled().policy_failure.as_ref().map(ToString::to_string);
    let mut node = NodePolicy {
        gaps: Vec::from_iter(cannot_enforce.clone()),
        cannot_enforce,
        ..NodePolicy::default()
    };

    run_blocking(move || {
        let Some(counters) =
            Counters::read(&pin_dir).map_err(|e| ApiError::internal("the counters of policy", e.explain()))?
        else {
            return Ok(node);
        };

        node.counted_s = Some(edges::ticks_to_seconds(counters.now.saturating_sub(counters.since)));
        node.edges = edges::from_counters(&current_rules(&intent, &facts), &counters.edges, counters.now);
        node.edges
            .sort_by_key(|edge| std::cmp::Reverse(edge.connections() + edge.denied_in + edge.denied_out));
        if counters.lost_misses > 0 || node.edges.len() > MAX_EDGES {
            node.edges.truncate(MAX_EDGES);
            node.gaps.push(
                "it has seen too many kinds of connections; add wider rules, and then run netctl policy reset"
                    .to_owned(),
            );
        }
        Ok(node)
    })
    .await?
}

pub(crate) async fn local(State(daemon): State<ApiState>) -> Result<Answer<NodePolicy>, Fail> {
    Ok(Answer(read(&*daemon.cluster()?).await?))
}

/// Returns the rules and modes, with the counters of all nodes.
pub(crate) async fn all(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<PolicyView>, Fail> {
    let intent = daemon.cluster()?.intent();
    let facts = daemon.cluster()?.facts();
    let mut view = PolicyView::default();
    if modes::are_used(&intent) {
        let answers = NodeCall::get(&daemon, &caller, "/v1/policy/local")
            .on_each::<NodePolicy>(intent.nodes.keys().copied().collect())
            .await;
        for (node, answer) in intent.nodes.values().zip(answers.into_values()) {
            let answer = answer.unwrap_or_else(|e| NodePolicy {
                gaps: vec![e.message],
                ..NodePolicy::default()
            });

            view.gaps
                .extend(answer.gaps.iter().map(|why| format!("{}: {why}", node.hostname)));
            if view.cannot_enforce.is_none() {
                view.cannot_enforce = answer.cannot_enforce.map(|why| format!("{}: {why}", node.hostname));
            }
            view.counted_s = view.counted_s.into_iter().chain(answer.counted_s).min();
            view.edges.extend(answer.edges);
        }
    }

    Ok(Answer(
        run_blocking(move || complete_view(&intent, &facts, view)).await?,
    ))
}

/// Merges the nodes' edges, and adds the rules with their hits and the modes of networks and services.
fn complete_view(intent: &Intent, facts: &Facts, mut view: PolicyView) -> PolicyView {
    // Drop invalid suggestions of rules: netctl prints them as commands, and a worker may send any text.
    view.edges
        .retain(|edge| edge.missing.as_ref().is_none_or(|text| edges::is_learnable(text)));
    view.edges = edges::merge(view.edges);

    let mut hits = BTreeMap::<&str, u64>::new();
    for edge in &view.edges {
        let sum = hits.entry(edge.rule.as_deref().unwrap_or_default()).or_default();
        *sum = sum.saturating_add(edge.connections());
    }

    let rule_set = current_rules(intent, facts);
    for (rule, origin) in &rule_set.rules {
        let text = rule.to_string();
        view.rules.push(PolicyRule {
            hits: hits.get(text.as_str()).copied().unwrap_or(0),
            rule: text,
            origin: origin.to_string(),
            problem: rule_set.problem(rule),
            unenforced: rule_set.unenforced(rule, origin),
        });
    }
    view.warnings = rule_set.warnings();

    view.networks = intent
        .networks
        .keys()
        .map(|name| (name.clone(), modes::of_network(intent, name)))
        .collect();
    view.networks
        .retain(|name, modes| modes::is_on(modes) && !intent.fields.is_removed(name));

    view.services = intent
        .services
        .iter()
        .map(|(name, service)| (name.clone(), modes::of_service(&service.spec)))
        .collect();
    view.services.retain(|_, modes| *modes != PolicyModes::default());
    view
}

/// Says whether the rules would allow a connection.
pub(crate) async fn check(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Body(question): Body<PolicyQuestion>,
) -> Result<Answer<PolicyAnswer>, Fail> {
    let member = daemon.cluster()?;
    let intent = member.intent();
    let facts = member.facts();

    let way_out = netd_trace::find_way_out(&intent, &facts, &question);
    // Reading a task's routes is a step of a trace, and needs its role.
    let route = match policy::asked_address(&question) {
        _ if way_out.is_some() => way_out,
        Some(to) if caller.may(CallerRole::Operate) => {
            netd_trace::find_route(&member, &RemoteNodes { daemon, caller }, &question.from, to).await
        }
        _ => None,
    };

    let me = member.me;
    let verdict = run_blocking(move || {
        let frozen = frozen::find_guards(&intent, outage::frozen_endpoints(&facts));
        let service_at = |address| view::service_at(&intent, &facts, address).cloned();
        let of_nodes = view::trusted_addresses::trusted_node_addresses(&intent, &facts, None);

        let client = describe_client(&intent, &facts, &question);
        let mut hosts = view::port_hosts::find_port_hosts(&intent, &facts);
        // Only a task's own node judges its calls at the addresses that the node has by a route.
        if client.nodes.contains(&me) {
            let routes =
                netd_agent::host::local_routes().map_err(|e| ApiError::internal("the host's routes", e.explain()))?;
            hosts.add(me, routes.into_keys());
        }

        let rules = current_rules(&intent, &facts)
            .with_node_addresses(of_nodes)
            .with_port_hosts(hosts)
            .with_client_facts(client);
        rules.check(&question, service_at, &frozen, &route.unwrap_or(Route::Unknown))
    });
    Ok(Answer(verdict.await??))
}

/// Clears this node's counters.
pub(crate) async fn reset_here(State(daemon): State<ApiState>) -> Result<Answer<Done>, Fail> {
    let member = daemon.cluster()?;
    let pin_dir = member.config.policy_pin_dir();
    run_blocking(move || Counters::reset(&pin_dir))
        .await?
        .map_err(|e| ApiError::internal("the counters of policy", e.explain()))?;
    member.datapath().resync();
    Ok(Answer(Done {}))
}

/// Clears the counters of all nodes. Fails if any node does not confirm that.
pub(crate) async fn reset(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<Done>, Fail> {
    let nodes = daemon.cluster()?.intent().nodes.keys().copied().collect();
    let answers = NodeCall::post(&daemon, &caller, "/v1/policy/reset/local", &Done {})
        .role(CallerRole::Operate)
        .on_each::<Done>(nodes)
        .await;

    match answers.into_values().find_map(Result::err) {
        Some(e) => Err(Fail(ApiError {
            message: format!("not every node has reset its counters: {}", e.message),
            ..e
        })),
        None => Ok(Answer(Done {})),
    }
}
