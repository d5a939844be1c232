//! Warnings for the labels of a service that have no effect, and for guards that it has got without a label.

use model::ServiceSpec;
use netd_deployments::guards::{known_labels::Labelled, port_addresses};

use super::{convert, field_labels};

/// Names each unknown `netd.*` label, and each known one with a wrong value.
///
/// Such a label is refused if it is new, but a stored service may have one.
pub fn label_warnings(spec: &ServiceSpec) -> Vec<String> {
    let container_labels = &spec.run().container_labels;
    let only_of_containers = container_labels.keys().filter(|key| !spec.labels.contains_key(*key));
    let keys = spec.labels.keys().chain(only_of_containers);
    let mut warnings = Vec::from_iter(keys.filter_map(|key| Labelled::Service.find_fault(key)));
    warnings.extend(port_addresses::misplaced_label(spec));
    if let Some(guards) = spec
        .annotations
        .get(netd_deployments::guards::released::INHERITED_GUARDS)
    {
        warnings.push(format!("it has inherited guards that no label names: {guards:.1000}"));
    }

    for mount in &spec.run().mounts {
        for key in mount.labels.keys().filter(|key| key.starts_with("netd.")) {
            warnings.push(format!(
                "the label {key:.80} has no effect on the volume {}; put it under the service's deploy.labels",
                mount.source
            ));
        }
    }

    let wrong_values = [
        model::https::check_labels(spec).err().map(|e| e.message),
        convert::check_address_labels(spec, None).err().map(|e| e.message),
        port_addresses::check_label(spec).err().map(|e| e.message),
        field_labels::apply_labels(&mut spec.clone(), None)
            .err()
            .map(|e| e.message),
    ];
    for why in wrong_values.into_iter().flatten() {
        warnings.push(format!("a label has no effect until you correct it: {why}"));
    }
    warnings
}

/// Like [`label_warnings`], for a specification that is yet to replace `stored`, or to be created if that is `None`.
///
/// It leaves out the note on inherited guards if the leader will drop that note, or report the inheritance itself.
pub(super) fn label_warnings_for_change(spec: &ServiceSpec, stored: Option<&ServiceSpec>) -> Vec<String> {
    let mut spec = spec.clone();
    netd_deployments::guards::released::drop_outdated_note(&mut spec, stored.unwrap_or(&ServiceSpec::default()));
    label_warnings(&spec)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{
        super::{render, request},
        *,
    };

    fn update(stored: &ServiceSpec, change: impl FnOnce(&mut Value)) -> crate::Result<ServiceSpec> {
        let name = "web".parse().unwrap();
        let mut body = render::spec(&name, stored, &());
        change(&mut body);
        let stored = model::intent::Service {
            spec: stored.clone(),
            ..Default::default()
        };
        request::build_spec(&name, &request::parse_with_network_names(&body)?, Some(&stored), &[])
    }

    #[test]
    fn a_wrong_value_that_is_stored_blocks_no_update_and_a_new_one_is_refused() {
        for key in [
            "netd.allow-from",
            "netd.ip",
            "netd.publish.address",
            "netd.stop-when-cut-off",
            "netd.vip",
            "netd.volumes",
        ] {
            let stored = json!({"run": {"image": "web"}, "labels": {key: "true"}});
            let stored: ServiceSpec = serde_json::from_value(stored).unwrap();

            let scaled = update(&stored, |body| body["Mode"]["Replicated"]["Replicas"] = 3.into()).unwrap();
            assert_eq!(scaled.replicas, 3, "{key}");
            assert_eq!(label_warnings(&scaled).len(), 1, "{key}");
            assert!(
                update(&stored, |body| body["Labels"][key] = "oui".into()).is_err(),
                "{key}"
            );
        }
    }

    #[test]
    fn a_label_of_the_containers_is_named_too_and_only_once() {
        let labels = json!({"netd.volume": "stay"});
        let container_labels = json!({"netd.volume": "stay", "netd.http": "a.test=80"});
        let spec = json!({"labels": labels, "run": {"container_labels": container_labels}});
        assert_eq!(label_warnings(&serde_json::from_value(spec).unwrap()).len(), 2);
    }
}
