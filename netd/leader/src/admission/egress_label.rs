//! Refuses a label for `--egress` that would have no effect.
//!
//! Clients turn the label into the field. But a request may remove the label without the field, or name one way out in
//! each.

use model::{
    ApiError, Code, Intent, Name, ServiceSpec,
    egress::{LABEL, resolve_gateway_in_stack},
    spec::Egress,
};

/// Fails if the label has changed, and the field has not followed it.
pub(super) fn check(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let stored = intent.services.get(name).map(|stored| &stored.spec);
    let label = label_of(spec);
    let old_label = stored.and_then(label_of);
    let is_label_changed = label != old_label;

    // Once `--egress` has chosen another way out than the label, the label's removal is not meant to change anything.
    let removes_outdated_label = label.is_none() && !has_way_out(intent, spec, old_label);
    if is_label_changed && !removes_outdated_label && !agrees_with_label(intent, spec) {
        return Err(ApiError::new(
            Code::Invalid,
            format!("the label {LABEL} would not change the way out of {name}"),
            "use --egress, or put the label under deploy.labels in a stack file",
        ));
    }
    Ok(())
}

/// Whether the field has the way out that the label names. No label names the default.
pub(super) fn agrees_with_label(intent: &Intent, spec: &ServiceSpec) -> bool {
    has_way_out(intent, spec, label_of(spec))
}

/// Whether the field of `spec` has the way out that `label` names.
fn has_way_out(intent: &Intent, spec: &ServiceSpec, label: Option<&str>) -> bool {
    let resolve = |egress: Option<Egress>| {
        let mut spec = spec.clone();
        spec.egress = egress;
        resolve_gateway_in_stack(&mut spec, |other| intent.services.contains_key(other));
        spec.egress
    };
    let Some(label) = label else {
        return spec.egress.is_none();
    };
    let named = Egress::parse_or_none(&label.to_ascii_lowercase());
    named.is_ok_and(|named| resolve(named) == resolve(spec.egress.clone()))
}

/// The label's value, unless that stands for the default.
fn label_of(spec: &ServiceSpec) -> Option<&str> {
    let value = spec.labels.get(LABEL).or(spec.run().container_labels.get(LABEL))?;
    let value = model::text::unquoted(value.trim());
    (!matches!(Egress::parse_or_none(value), Ok(None))).then_some(value)
}

#[cfg(test)]
mod tests {
    use model::{STACK_LABEL, intent::Service};

    use super::*;

    /// A service of the stack `shop`. An empty text stands for no label, or no field.
    fn spec(label: &str, field: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.labels.insert(STACK_LABEL.into(), "shop".into());
        if !label.is_empty() {
            spec.labels.insert(LABEL.into(), label.into());
        }
        spec.egress = Egress::parse_or_none(field).unwrap();
        spec
    }

    #[test]
    fn a_changed_label_needs_the_same_change_of_the_field() {
        let name: Name = "shop_mail".parse().unwrap();
        let mut intent = Intent::default();
        let stored = Service {
            spec: spec("192.0.2.1", "192.0.2.1"),
            ..Service::default()
        };
        intent.services.insert(name.clone(), stored);

        for (label, field, is_accepted) in [
            ("192.0.2.2", "192.0.2.2", true),
            ("192.0.2.2", "192.0.2.1", false),
            ("192.0.2.1", "192.0.2.2", true),
            ("VPN", "shop_vpn", true),
            ("vpn", "192.0.2.1", false),
            ("none", "", true),
            ("none", "192.0.2.1", false),
            ("", "", true),
            ("", "192.0.2.1", false),
            ("", "192.0.2.2", true),
        ] {
            let result = check(&intent, &name, &spec(label, field));
            assert_eq!(result.is_ok(), is_accepted, "{label:?} with {field:?}: {result:?}");
        }
    }
}
