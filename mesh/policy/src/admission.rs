//! Validates changes of rules and of services' policy, before the API commits them.
//!
//! Rules come from services' labels, or are *typed*: added with `netctl policy allow`. A service's *modes* say whether
//! its traffic is unchecked, audited or restricted to the rules. The *intent* is the cluster's stored configuration.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, Intent, Name, ServiceSpec,
    api::PolicyChange,
    limits::{MAX_POLICY_RULES, MAX_TYPED_RULE_BYTES},
};

use crate::{
    labels::{self, FROM, IN, LabelFault, OUT, TO},
    modes,
    rule::Rule,
    rule_set::{Origin, RuleSet},
};

/// The two quotes and the comma that each typed rule costs when it is stored.
const OVERHEAD_PER_RULE: usize = 3;

fn limit_error(message: String) -> ApiError {
    ApiError::new(
        Code::Conflict,
        message,
        "join rules with label:KEY=VALUE or with ranges; netctl policy ls shows those without hits",
    )
    .because("exhausted")
}

fn check_count(count: usize) -> Result<(), ApiError> {
    if count <= MAX_POLICY_RULES {
        Ok(())
    } else {
        Err(limit_error(format!(
            "the cluster would have {count} rules, and may have {MAX_POLICY_RULES}"
        )))
    }
}

/// Parses rules. A text with a list of ports yields one rule for each.
pub fn parse_rules(texts: &[String]) -> Result<BTreeSet<Rule>, ApiError> {
    let mut rules = BTreeSet::new();
    for text in texts {
        // Check before parsing, which would expand a long list of ports.
        check_count(rules.len() + text.split(',').count())?;
        rules.extend(
            Rule::parse(text)
                .map_err(|why| ApiError::new(Code::Invalid, why.to_string(), "netctl policy allow web db:5432"))?,
        );
    }
    Ok(rules)
}

/// Applies `change` to the typed rules, and returns the new value of the cluster's field `policy_rules`.
pub fn change_rules(intent: &Intent, change: &PolicyChange) -> Result<BTreeSet<String>, ApiError> {
    let set = RuleSet::new(intent);
    let before = &intent.fields.cluster.policy_rules;

    let mut typed = before.clone();
    for rule in parse_rules(&change.remove)? {
        if !typed.remove(&rule.to_string()) {
            return Err(removal_error(&set, &rule));
        }
    }
    typed.extend(parse_rules(&change.add)?.iter().map(Rule::to_string));

    // A mere removal must succeed even if the cluster has too many rules.
    if !change.add.is_empty() {
        check_count((set.rules.len() + typed.len()).saturating_sub(before.len()))?;
    }
    let bytes: usize = typed.iter().map(|text| text.len() + OVERHEAD_PER_RULE).sum();
    if bytes > MAX_TYPED_RULE_BYTES {
        return Err(limit_error(format!(
            "the rules would have {bytes} bytes, and may have {MAX_TYPED_RULE_BYTES} besides those in labels"
        )));
    }
    Ok(typed)
}

/// Explains why a rule that is not among the typed ones cannot be removed.
fn removal_error(set: &RuleSet<'_>, rule: &Rule) -> ApiError {
    match set.rules.iter().find(|(other, _)| other == rule) {
        Some((_, origin)) => ApiError::new(
            Code::Conflict,
            format!("the rule \"{rule}\" comes from the {origin}"),
            "change that service, or its file",
        ),
        None => ApiError::new(
            Code::NotFound,
            format!("there is no rule \"{rule}\""),
            "netctl policy ls",
        ),
    }
}

/// Validates a service's policy labels, and returns the number of rules in them.
pub fn check_labels(name: &Name, spec: &ServiceSpec) -> Result<usize, ApiError> {
    Ok(count_label_rules(name, spec)?)
}

/// Counts the rules in a service's labels, or returns the first fault in any of its policy labels.
fn count_label_rules(name: &Name, spec: &ServiceSpec) -> Result<usize, LabelFault> {
    labels::check_keys(
        spec.labels.keys().chain(spec.run().container_labels.keys()),
        &[IN, OUT, FROM, TO],
    )?;
    labels::parse_modes(spec)?;
    Ok(labels::parse_rules(name, spec, |end| end)?.len())
}

/// Validates the policy of a new or changed service.
///
/// Also updates `spec`: a changed label replaces the mode that a flag has set earlier.
pub fn admit_service(intent: &Intent, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    // A stored service may have unchecked labels, and must stay changeable. So an update may keep a fault
    // or a policy that the service already has. `RuleSet::warnings` reports faulty labels instead.
    let old = intent.services.get(name).map(|service| &service.spec);
    let rule_count = match count_label_rules(name, spec) {
        Ok(count) => count,
        Err(fault) if old.is_some_and(|old| has_same_fault(name, old, &fault)) => 0,
        Err(fault) => return Err(fault.into()),
    };
    if let Some(old) = old {
        clear_superseded_modes(spec, old);
    }

    let uses_policy = rule_count > 0 || modes::is_on(&modes::of_service(spec));
    if !uses_policy || old.is_some_and(|old| has_same_policy(spec, old)) {
        return Ok(());
    }

    if shares_namespace(spec) {
        let message = format!(
            "policy cannot apply to {name}, which shares the network namespace of its host or of another service"
        );
        return Err(ApiError::new(
            Code::Invalid,
            message,
            "name that service in the rules, or nodes for the host",
        ));
    }

    let own = Origin::Label(name.clone());
    let set = RuleSet::new(intent);
    let other_rules = set.rules.iter().filter(|(_, origin)| *origin != own).count();
    check_count(rule_count + other_rules)
}

fn has_same_fault(name: &Name, old: &ServiceSpec, fault: &LabelFault) -> bool {
    count_label_rules(name, old).is_err_and(|old_fault| old_fault == *fault)
}

/// Clears each mode that a flag has set, if the update changes the mode's label but not the flag.
fn clear_superseded_modes(spec: &mut ServiceSpec, old: &ServiceSpec) {
    if sets_new_label(spec, old, IN) && spec.policy_in == old.policy_in {
        spec.policy_in = None;
    }
    if sets_new_label(spec, old, OUT) && spec.policy_out == old.policy_out {
        spec.policy_out = None;
    }
}

fn sets_new_label(spec: &ServiceSpec, old: &ServiceSpec, key: &str) -> bool {
    labels::label_value(spec, key).is_some_and(|value| Some(value) != labels::label_value(old, key))
}

fn shares_namespace(spec: &ServiceSpec) -> bool {
    spec.run().host_network || spec.joins.network.is_some()
}

/// Whether an update leaves all that concerns policy as it is.
fn has_same_policy(spec: &ServiceSpec, old: &ServiceSpec) -> bool {
    let has_same_labels = [IN, OUT, FROM, TO]
        .iter()
        .all(|key| labels::label_value(spec, key) == labels::label_value(old, key));
    has_same_labels
        && spec.policy_in == old.policy_in
        && spec.policy_out == old.policy_out
        && shares_namespace(spec) == shares_namespace(old)
}
