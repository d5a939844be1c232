//! Checks changes of rules and of services before they enter the log.

use std::collections::BTreeSet;

use model::{ApiError, Code, Intent, Name, ServiceSpec, api::PolicyChange, format};

use crate::{
    labels::{self, FROM, IN, OUT, TO},
    modes::{self, RELEASE},
    rule::Rule,
    rule_set::{Origin, RuleSet},
};

/// Of all origins together.
pub const MAX_RULES: usize = 16_384;
/// The text of the rules of `netctl policy allow`. Each change sends all of it to each node.
const MAX_TYPED_BYTES: usize = 192 << 10;

fn too_many(message: String) -> ApiError {
    ApiError::new(
        Code::Conflict,
        message,
        "join rules with label:KEY=VALUE or with ranges; netctl policy ls shows those without hits",
    )
    .because("exhausted")
}

fn check_count(count: usize) -> Result<(), ApiError> {
    if count <= MAX_RULES {
        Ok(())
    } else {
        Err(too_many(format!(
            "the cluster would have {count} rules, and may have {MAX_RULES}"
        )))
    }
}

pub fn parse(texts: &[String]) -> Result<BTreeSet<Rule>, ApiError> {
    let mut rules = BTreeSet::new();
    for text in texts {
        check_count(rules.len() + text.split(',').count())?;
        rules.extend(
            Rule::parse(text).map_err(|why| ApiError::new(Code::Invalid, why, "netctl policy allow web db:5432"))?,
        );
    }
    Ok(rules)
}

/// The new value of the cluster's field `policy_rules`.
pub fn change_rules(intent: &Intent, change: &PolicyChange) -> Result<BTreeSet<String>, ApiError> {
    let (set, before) = (RuleSet::new(intent), &intent.fields.cluster.policy_rules);
    let mut typed = before.clone();
    for rule in parse(&change.remove)? {
        if !typed.remove(&rule.to_string()) {
            return Err(match set.rules.iter().find(|(other, _)| *other == rule) {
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
            });
        }
    }
    typed.extend(parse(&change.add)?.iter().map(Rule::to_string));
    if !change.add.is_empty() {
        check_count((set.rules.len() + typed.len()).saturating_sub(before.len()))?;
    }
    // With its quotes and its comma.
    let bytes: usize = typed.iter().map(|text| text.len() + 3).sum();
    if bytes > MAX_TYPED_BYTES {
        return Err(too_many(format!(
            "the rules would have {bytes} bytes, and may have {MAX_TYPED_BYTES} besides those in labels"
        )));
    }
    Ok(typed)
}

/// Returns the number of rules in the labels.
pub fn check_labels(name: &Name, spec: &ServiceSpec) -> Result<usize, ApiError> {
    labels::check_keys(
        spec.labels.keys().chain(spec.run().container_labels.keys()),
        &[IN, OUT, FROM, TO],
    )?;
    labels::modes(spec)?;
    Ok(labels::rules(name, spec, |end| end)?.len())
}

/// For a new or changed service. A changed label replaces the mode that a flag has set earlier.
pub fn admit(intent: &Intent, name: &Name, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let count = match check_labels(name, spec) {
        // Release 0.3 has stored any label, and such a service must stay changeable.
        Err(e)
            if intent
                .services
                .get(name)
                .is_some_and(|had| check_labels(name, &had.spec).is_err_and(|old| old.message == e.message)) =>
        {
            0
        }
        checked => checked?,
    };
    if let Some(had) = intent.services.get(name).map(|service| &service.spec) {
        let [is_new_in, is_new_out] =
            [IN, OUT].map(|key| labels::get(spec, key).is_some_and(|text| Some(text) != labels::get(had, key)));
        spec.fields
            .policy_in
            .take_if(|mode| is_new_in && Some(*mode) == had.fields.policy_in);
        spec.fields
            .policy_out
            .take_if(|mode| is_new_out && Some(*mode) == had.fields.policy_out);
    }
    if count == 0 && !modes::is_on(&modes::of_service(spec)) {
        return Ok(());
    }
    // Release 0.3 has stored any label, and such a service must stay changeable. `warnings` says that nothing is enforced.
    if intent
        .services
        .get(name)
        .is_some_and(|had| has_same_policy(spec, &had.spec))
    {
        return Ok(());
    }
    if format::of(intent) < RELEASE {
        return Err(format::unfinished("policy", RELEASE, format::of(intent)));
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
    check_count(
        count
            + RuleSet::new(intent)
                .rules
                .iter()
                .filter(|(_, origin)| *origin != own)
                .count(),
    )
}

fn shares_namespace(spec: &ServiceSpec) -> bool {
    spec.run().host_network || spec.fields.joins.network.is_some()
}

/// Whether an update leaves all that concerns policy as it is.
fn has_same_policy(spec: &ServiceSpec, had: &ServiceSpec) -> bool {
    let has_same_labels = [IN, OUT, FROM, TO]
        .iter()
        .all(|key| labels::get(spec, key) == labels::get(had, key));
    has_same_labels
        && spec.fields.policy_in == had.fields.policy_in
        && spec.fields.policy_out == had.fields.policy_out
        && shares_namespace(spec) == shares_namespace(had)
}
