//! Notes that `service create` and `update` print if a change protects a service less than the user may
//! think.

use model::ServiceSpec;

/// Labels that stand for a flag in stack files and in Docker's API.
const FLAG_LABELS: [(&str, &str); 4] = [
    ("netd.allow-link-local", "--allow-link-local"),
    ("netd.gateway", "--gateway"),
    ("netd.stop-when-cut-off", "--stop-when-cut-off"),
    ("netd.volumes", "--volumes"),
];

/// Returns notes on labels without effect, and on published ports that become open to every client.
pub(super) fn notes_for_change(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let mut notes = Vec::new();
    for (key, flag) in FLAG_LABELS {
        if after.labels.contains_key(key) && after.labels.get(key) != before.labels.get(key) {
            notes.push(format!(
                "the label {key} acts only through stack files and the docker command; here, use {flag}"
            ));
        }
    }

    if has_open_ports_despite_policy(after) && !has_open_ports_despite_policy(before) {
        notes.push("policy leaves published ports open to clients from outside; --allow-from limits them".to_owned());
    }
    notes
}

/// Only an allow list limits the outside clients of published ports. The leader warns of the tasks that call them.
fn has_open_ports_despite_policy(spec: &ServiceSpec) -> bool {
    policy::modes::of_service(spec).policy_in == Some(model::spec::PolicyMode::Enforce)
        && spec.allow_from.is_empty()
        && !model::spec::PortList::of(spec).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_in_place_of_a_flag_is_noted_once() {
        let mut labelled = ServiceSpec::default();
        labelled.labels.insert("netd.volumes".into(), "stay".into());
        let notes = notes_for_change(&ServiceSpec::default(), &labelled);
        assert!(notes[0].ends_with("use --volumes"));
        assert!(notes_for_change(&labelled, &labelled).is_empty());
    }
}
