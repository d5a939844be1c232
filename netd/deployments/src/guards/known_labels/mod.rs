//! The labels that netd reads or sets, and the refusal of any other that begins with `netd.`.
//!
//! If a mistyped label were stored, the protection that it should have given would be silently missing.

mod table;

use std::collections::BTreeMap;

use model::{ApiError, Code, ServiceSpec, intent::Service};
use table::{OF_NETWORKS, OF_NODES, OF_SERVICES, OTHER_SPELLINGS, SET_BY_NETD};

use crate::guards::port_addresses;

/// The kind of object that has a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Labelled {
    /// A service or its containers.
    Service,
    Network,
    Node,
}

/// The prefixes of labels whose key ends in a variable part, such as a mount's target.
const FAMILIES: &[&str] = &["netd.import.", "netd.tmpfs-owner."];

impl Labelled {
    /// Returns the keys of the labels that users give to this kind of object.
    fn known(self) -> impl Iterator<Item = &'static str> {
        let labels = match self {
            Labelled::Service => OF_SERVICES,
            Labelled::Network => OF_NETWORKS,
            Labelled::Node => OF_NODES,
        };
        labels.iter().map(|label| label.key)
    }

    fn noun(self) -> &'static str {
        match self {
            Labelled::Service => "service",
            Labelled::Network => "network",
            Labelled::Node => "node",
        }
    }

    /// Refuses the first of `keys` that is unknown on this kind of object, unless it is among the `stored` labels.
    pub fn check<'a>(
        self,
        keys: impl IntoIterator<Item = &'a String>,
        stored: &BTreeMap<String, String>,
    ) -> Result<(), ApiError> {
        let mut added = keys.into_iter().filter(|key| !stored.contains_key(*key));
        added.find_map(|key| self.find_fault(key)).map_or(Ok(()), refuse)
    }

    /// Describes the fault of a key that is meant for netd, but unknown on this kind of object.
    pub fn find_fault(self, key: &str) -> Option<String> {
        let lower_case = key.trim().to_ascii_lowercase();
        // Other programs' labels may begin with the same letters, as `netdata.cloud/name` does.
        let letters = |key: &str| key.replace(['.', '-', '_'], "");
        let is_for_netd =
            lower_case.starts_with("netd.") || self.known().any(|known| letters(known) == letters(&lower_case));
        if !is_for_netd || self.knows(key, &lower_case) {
            return None;
        }

        let all = [Labelled::Service, Labelled::Network, Labelled::Node];
        if let Some(owner) = all.into_iter().find(|kind| kind.known().any(|known| known == key)) {
            return Some(format!(
                "the label {key} has no effect on a {}, only on a {}",
                self.noun(),
                owner.noun()
            ));
        }

        // The edit distance costs the product of the two lengths, and a key may be arbitrarily long.
        let typed: String = lower_case.chars().take(80).collect();
        let nearest = self
            .known()
            .min_by_key(|known| strsim::damerau_levenshtein(known, &typed))?;
        Some(format!(
            "the label {:.80} has no effect on a {}; the nearest known one is {nearest}",
            key.escape_debug().to_string(),
            self.noun()
        ))
    }

    fn knows(self, key: &str, lower_case: &str) -> bool {
        // Only the labels of HTTPS are read in any case, since they contain DNS names.
        let mut https_options = model::https::OPTION_LABELS.iter();
        let is_https =
            lower_case == model::https::LABEL || https_options.any(|option| option.route_of(lower_case).is_some());

        self.known().any(|known| known == key)
            || OTHER_SPELLINGS.iter().any(|(spelling, _)| *spelling == key)
            || SET_BY_NETD.iter().any(|own| own.is_accepted && own.key == key)
            || FAMILIES.iter().any(|start| key.starts_with(start))
            || (is_https && self == Labelled::Service)
    }
}

fn refuse(fault: String) -> Result<(), ApiError> {
    Err(ApiError::new(Code::Invalid, fault, "correct the label, or remove it"))
}

/// Refuses a label without effect that `spec` adds to a service or its containers.
pub fn check_service(spec: &ServiceSpec, stored: Option<&Service>) -> Result<(), ApiError> {
    let labels_of = |spec: &ServiceSpec| {
        spec.labels
            .clone()
            .into_iter()
            .chain(spec.run().container_labels.clone())
    };
    let stored = stored.map(|stored| &stored.spec);
    let wanted = BTreeMap::from_iter(labels_of(spec));
    Labelled::Service.check(wanted.keys(), &stored.into_iter().flat_map(labels_of).collect())?;

    let is_settled =
        spec.labels.contains_key(port_addresses::LABEL) || stored.and_then(port_addresses::misplaced_label).is_some();
    port_addresses::misplaced_label(spec)
        .filter(|_| !is_settled)
        .map_or(Ok(()), refuse)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Labelled::*, ServiceSpec, check_service};

    #[test]
    fn only_a_new_label_without_effect_is_refused() {
        for json in [
            json!({"labels": {"netd.allow_from": "10.0.0.0/8"}}),
            json!({"run": {"container_labels": {"netd.allow_from": "10.0.0.0/8"}}}),
            json!({"run": {"container_labels": {"netd.publish.address": "127.0.0.1"}}}),
        ] {
            let mut stored = model::intent::Service::default();
            let spec: ServiceSpec = serde_json::from_value(json).unwrap();
            assert!(check_service(&spec, None).is_err() && check_service(&spec, Some(&stored)).is_err());

            stored.spec = spec.clone();
            assert_eq!(check_service(&spec, Some(&stored)), Ok(()));
        }
    }

    #[test]
    fn an_unknown_label_is_answered_with_the_nearest_known_one() {
        for (object, key, nearest) in [
            (Service, "netd.volume", Some("netd.volumes")),
            (Service, "netd.http", Some("netd.https")),
            (Service, "netd.allow_from", Some("netd.allow-from")),
            (Service, "Netd.Allow-From", Some("netd.allow-from")),
            (Service, "netd_volumes", Some("netd.volumes")),
            (Service, "netd.volumes ", Some("netd.volumes")),
            (Service, "netd.tmpfs-owner", Some("netd.tmpfs-owner.TARGET")),
            (Network, "netd.iprange", Some("netd.ip-range")),
            (Node, "netd.wieght", Some("netd.weight")),
            (Service, "netd.weight", Some("node")),
            (Service, "netd.volumes", None),
            (Service, "netd.tmpfs-owner./run", None),
            (Service, "NETD.HTTPS.certificate.Shop.test", None),
            (Service, "netdata.cloud/name", None),
            (Service, "netd-team", None),
            (Service, "allow-from", None),
        ] {
            let warning = object.find_fault(key);
            let suggested = warning.as_ref().and_then(|text| text.rsplit(' ').next());
            assert_eq!(suggested, nearest, "{key}");
        }
    }
}
