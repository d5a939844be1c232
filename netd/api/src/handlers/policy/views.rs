//! The rules, and the traffic that the nodes have counted.

use std::collections::BTreeMap;

use axum::{Extension, extract::State};
use cluster::{outage, view};
use kernel::bpf::policy::Counters;
use model::{
    ApiError, Intent,
    api::{CallerRole, Done, NodePolicy, PolicyAnswer, PolicyModes, PolicyQuestion, PolicyRule, PolicyView},
};
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeCall};
use policy::{RuleSet, edges, frozen, modes};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
};

/// A scan of ports must not make a node's answer too large to pass.
const MAX_EDGES: usize = 2_000;

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|e| ApiError::internal("policy", e))
}

/// The busiest edges come first.
pub(crate) async fn read(c: &ClusterMember) -> Result<NodePolicy, ApiError> {
    let (intent, pins) = (c.intent(), c.config.policy_pin_dir());
    let cannot_enforce = c.reconciled().policy_failure.clone();
    let mut node = NodePolicy {
        gaps: Vec::from_iter(cannot_enforce.clone()),
        cannot_enforce,
        ..NodePolicy::default()
    };
    blocking(move || {
        let Some(counters) = Counters::read(&pins).map_err(|e| ApiError::internal("the counters of policy", e))? else {
            return Ok(node);
        };
        node.counted_s = Some(edges::seconds(counters.now.saturating_sub(counters.since)));
        node.edges = edges::name(&intent, &counters.edges, counters.now);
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

pub(crate) async fn local(State(d): State<ApiState>) -> Result<Answer<NodePolicy>, Fail> {
    Ok(Answer(read(&*d.cluster()?).await?))
}

pub(crate) async fn all(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<PolicyView>, Fail> {
    let (intent, mut view) = (d.cluster()?.intent(), PolicyView::default());
    if modes::are_used(&intent) {
        let answers = NodeCall::get(&d, &caller, "/v1/policy/local")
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
    Ok(Answer(blocking(move || complete(&intent, view)).await?))
}

fn complete(intent: &Intent, mut view: PolicyView) -> PolicyView {
    // netctl prints these as commands, and a worker may send any text.
    view.edges
        .retain(|edge| edge.missing.as_ref().is_none_or(|text| edges::is_learnable(text)));
    view.edges = edges::merge(view.edges);
    let mut hits = BTreeMap::<&str, u64>::new();
    for edge in &view.edges {
        let sum = hits.entry(edge.rule.as_deref().unwrap_or_default()).or_default();
        *sum = sum.saturating_add(edge.connections());
    }
    let set = RuleSet::new(intent);
    for (rule, origin) in &set.rules {
        let text = rule.to_string();
        view.rules.push(PolicyRule {
            hits: hits.get(text.as_str()).copied().unwrap_or(0),
            rule: text,
            origin: origin.to_string(),
            problem: set.problem(rule),
            unenforced: set.unenforced(rule, origin),
        });
    }
    view.warnings = set.warnings();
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
    view.services
        .retain(|_, modes| *modes != PolicyModes::default() && model::format::of(intent) >= modes::RELEASE);
    view
}

pub(crate) async fn check(
    State(d): State<ApiState>,
    Body(question): Body<PolicyQuestion>,
) -> Result<Answer<PolicyAnswer>, Fail> {
    let c = d.cluster()?;
    let (intent, facts) = (c.intent(), c.facts());
    Ok(Answer(
        blocking(move || {
            let frozen = frozen::guards(&intent, outage::frozen_endpoints(&facts));
            RuleSet::new(&intent).check(
                &question,
                |address| view::service_at(&intent, &facts, address).cloned(),
                &frozen,
            )
        })
        .await??,
    ))
}

pub(crate) async fn reset_here(State(d): State<ApiState>) -> Result<Answer<Done>, Fail> {
    let c = d.cluster()?;
    let pins = c.config.policy_pin_dir();
    blocking(move || Counters::reset(&pins))
        .await?
        .map_err(|e| ApiError::internal("the counters of policy", e))?;
    c.datapath().resync();
    Ok(Answer(Done {}))
}

pub(crate) async fn reset(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<Done>, Fail> {
    let nodes = d.cluster()?.intent().nodes.keys().copied().collect();
    let answers = NodeCall::post(&d, &caller, "/v1/policy/reset/local", &Done {})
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
