//! Decides whether a namespace belongs to its task, or whether netd repairs it.

use std::{cell::OnceCell, collections::BTreeSet};

use model::{
    Intent, Name,
    spec::{ServiceSpec, linux::capability_name},
};
use netd_agent::endpoints::Endpoint;

/// Answers for the endpoints of one pass.
pub(super) struct Ownership<'a> {
    intent: &'a Intent,
    /// The services whose namespaces the containers of a privileged service join.
    joined: OnceCell<BTreeSet<&'a Name>>,
}

impl<'a> Ownership<'a> {
    pub(super) fn new(intent: &'a Intent) -> Self {
        Ownership {
            intent,
            joined: OnceCell::new(),
        }
    }

    /// Whether a program in the endpoint's namespace may reconfigure it. netd can rule that out only for the tasks
    /// of netd-run.
    pub(super) fn may_change(&self, endpoint: &Endpoint) -> bool {
        self.has_right(endpoint, may_have_net_admin)
    }

    /// Whether a veth stays away if netd has not seen who deleted it. A process that merely inherits the capability
    /// rarely uses it, and restarts in its old namespace.
    pub(super) fn may_unplug(&self, endpoint: &Endpoint) -> bool {
        self.has_right(endpoint, may_be_granted_net_admin)
    }

    fn has_right(&self, endpoint: &Endpoint, is_given_by: fn(&ServiceSpec) -> bool) -> bool {
        let (Some(name), Some(slot)) = (&endpoint.service, endpoint.slot) else {
            return true;
        };
        let Some(service) = self.intent.services.get(name) else {
            return true;
        };
        is_given_by(service.template(slot).0) || self.joined_services().contains(name)
    }

    fn joined_services(&self) -> &BTreeSet<&'a Name> {
        self.joined.get_or_init(|| {
            let specs = self.intent.services.values().map(|service| &service.spec);
            specs
                .filter_map(|spec| spec.joins.network.as_ref().filter(|_| may_have_net_admin(spec)))
                .collect()
        })
    }
}

fn may_have_net_admin(spec: &ServiceSpec) -> bool {
    let run = spec.run();
    // A process inherits the capabilities of netd-run. Under another user it can regain them by a setuid program.
    let is_inherited = run.image.is_none() && !includes_net_admin(&run.cap_drop);
    is_inherited || may_be_granted_net_admin(spec)
}

fn may_be_granted_net_admin(spec: &ServiceSpec) -> bool {
    grants_net_admin(spec) || spec.runner_name() != ServiceSpec::DEFAULT_RUNNER
}

fn grants_net_admin(spec: &ServiceSpec) -> bool {
    spec.host_access.privileged || includes_net_admin(&spec.run().cap_add)
}

fn includes_net_admin(capabilities: &[String]) -> bool {
    capabilities
        .iter()
        .any(|name| matches!(capability_name(name).as_str(), "ALL" | "CAP_NET_ADMIN"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_netd_run_can_withhold_the_capability() {
        for (spec, expected) in [
            (json!({"run": {"image": "web"}}), false),
            (json!({"run": {"image": "web", "cap_add": ["NET_RAW"]}}), false),
            (json!({"run": {"image": "web", "cap_add": ["net_admin"]}}), true),
            (
                json!({"run": {"image": "web"}, "host_access": {"privileged": true}}),
                true,
            ),
            (json!({"run": {"image": "web"}, "runner": "mine"}), true),
            (json!({"command": ["web"]}), true),
            (json!({"command": ["web"], "run": {"cap_drop": ["ALL"]}}), false),
        ] {
            let parsed = serde_json::from_value(spec.clone()).unwrap();
            assert_eq!(may_have_net_admin(&parsed), expected, "{spec}");
        }
    }
}
