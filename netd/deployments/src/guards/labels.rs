//! Applies the labels that narrow access, whichever client has sent them.
//!
//! Stack files and Docker's API have no other way to set these guards, so their translation applies the labels before
//! the leader sees them. The labels of HTTPS and of policy have modules of their own.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use model::{
    ApiError, Code, ServiceSpec,
    egress::{LABEL as EGRESS, gateway_of, resolve_gateway_in_stack},
    spec::Egress,
    text::unquoted,
};
pub(crate) use policy::labels::label_value;

use crate::guards::port_addresses;

/// The label that sets a service's allow list.
pub const ALLOW_FROM: &str = "netd.allow-from";

/// Sets the guards whose labels are new or changed compared with `stored`. Returns warnings for the client.
///
/// A request that also changes the field itself keeps its value. No label lifts a guard here.
pub fn apply_narrowing_labels(spec: &mut ServiceSpec, stored: &ServiceSpec) -> Result<Vec<String>, ApiError> {
    let mut warnings = Vec::new();
    if label_value(spec, ALLOW_FROM) != label_value(stored, ALLOW_FROM) {
        warnings.extend(apply_allow_from(spec, stored)?);
    }

    if let Some(text) = label_value(spec, EGRESS)
        && Some(text) != label_value(stored, EGRESS)
        && spec.egress == stored.egress
        && let Some(egress) = parse_egress(text)?
    {
        spec.egress = Some(egress);
    }

    port_addresses::apply_changed_label(spec, stored)?;

    // An automatic rollback may have written the service's label, so the user need not know of it.
    for (key, value) in &spec.run().container_labels {
        let is_changed = stored.run().container_labels.get(key) != Some(value);
        if is_changed && key.starts_with("netd.") && spec.labels.get(key).is_some_and(|own| own != value) {
            warnings.push(format!(
                "the containers' label {key} has no effect, because the service has that label too"
            ));
        }
    }
    Ok(warnings)
}

/// Returns a warning if the list differs from what the label says.
fn apply_allow_from(spec: &mut ServiceSpec, stored: &ServiceSpec) -> Result<Option<String>, ApiError> {
    let labelled = parse_allow_list(label_value(spec, ALLOW_FROM).unwrap_or("all"))?;
    let list = &mut spec.allow_from;
    let sets_list = !list.is_empty() && *list != stored.allow_from;
    let would_lift_flag = !has_labelled_allow_list(stored) && crate::guards::allow_list::is_widened(list, &labelled);
    if !labelled.is_empty() && !sets_list && !would_lift_flag {
        list.clone_from(&labelled);
    }

    Ok((*list != labelled).then(|| {
        let list = crate::guards::allow_list::summarize(list);
        format!("the allow list is {list}, whatever the label {ALLOW_FROM} says; netctl's --allow-from changes it")
    }))
}

/// Gives `next` the label of `stored`, if storing it would otherwise replace its allow list with that of its own label.
///
/// That happens to a list from a flag, if the label changes and the list does not.
pub fn keep_label_of_allow_list(next: &mut ServiceSpec, stored: &ServiceSpec) {
    let mut applied = next.clone();
    if apply_narrowing_labels(&mut applied, stored).is_err() || applied.allow_from == next.allow_from {
        return;
    }
    match label_value(stored, ALLOW_FROM) {
        Some(label) => next.labels.insert(ALLOW_FROM.to_owned(), label.to_owned()),
        None => next.labels.remove(ALLOW_FROM),
    };
}

/// Whether the service's allow list is the one that its label names. netctl can set another one.
pub fn has_labelled_allow_list(spec: &ServiceSpec) -> bool {
    let labelled = label_value(spec, ALLOW_FROM).and_then(|text| parse_allow_list(text).ok());
    labelled.is_some_and(|list| list == spec.allow_from)
}

/// Whether the service's way out is the one that its label names.
pub fn has_labelled_egress(spec: &ServiceSpec) -> bool {
    let Some(Ok(named)) = label_value(spec, EGRESS).map(parse_egress) else {
        return false;
    };
    let mut labelled = spec.clone();
    labelled.egress = named;
    resolve_gateway_in_stack(&mut labelled, |name| gateway_of(spec) == Some(name));
    labelled.egress == spec.egress
}

fn parse_egress(text: &str) -> Result<Option<Egress>, ApiError> {
    Ok(Egress::parse_or_none(&unquoted(text.trim()).to_ascii_lowercase())?)
}

/// Parses the value of [`ALLOW_FROM`]. The empty set allows all clients.
pub fn parse_allow_list(text: &str) -> Result<BTreeSet<IpNet>, ApiError> {
    let text = unquoted(text.trim());
    if text.eq_ignore_ascii_case("all") {
        return Ok(BTreeSet::new());
    }
    // An unset variable in a stack file must not open the ports.
    if text.split(',').all(|word| word.trim().is_empty()) {
        return Err(ApiError::new(
            Code::Invalid,
            format!("label {ALLOW_FROM} is empty"),
            "name subnets, or all",
        ));
    }
    text.split(',')
        .flat_map(str::split_whitespace)
        .map(parse_subnet_or_address)
        .collect()
}

fn parse_subnet_or_address(word: &str) -> Result<IpNet, ApiError> {
    let parsed = word.parse().or_else(|_| word.parse::<IpAddr>().map(Into::into));
    parsed.map_err(|_| {
        let message = format!("label {ALLOW_FROM}: \"{word:.80}\" is neither a subnet nor an address");
        ApiError::new(Code::Invalid, message, format!("write it as {ALLOW_FROM}=192.0.2.0/24"))
    })
}

/// Gives a label this value, or removes it for `None`.
///
/// A value goes to the service, where it overrides that of the containers. Changing theirs would replace the tasks.
pub(crate) fn set_label(spec: &mut ServiceSpec, key: &str, value: Option<&str>) {
    if label_value(spec, key) == value {
        return;
    }
    if let Some(value) = value {
        spec.labels.insert(key.to_owned(), value.to_owned());
        return;
    }

    spec.labels.remove(key);
    if let Some(run) = &mut spec.run {
        run.container_labels.remove(key);
    }
}
