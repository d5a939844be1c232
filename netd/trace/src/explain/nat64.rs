//! Explains the hop in which the entry node translates an IPv6 probe to IPv4, before it chooses a backend.

use std::ops::ControlFlow::Continue;

use cluster::nat64::ENABLE_COMMAND;
use model::{
    NodeId,
    api::HopKind::{Forward, Port},
};
use overlay::names::{NAT64, extract_nat64_address};

use super::{Next, Walk, with_sighting};
use crate::{
    hop::{failed, passed},
    plan::{Nat64, TargetService},
};

impl Walk<'_> {
    /// Adds the hop of the translator on `node`, if the tasks of `service` need it.
    pub(super) fn explain_translation(&mut self, node: NodeId, service: &TargetService) -> Next {
        if self.plan.nat64 == Nat64::NotNeeded {
            return Continue(());
        }
        let name = self.hostname(node);
        let cause = format!("{} takes only IPv4 on this port", service.name);
        if self.plan.nat64 == Nat64::Off {
            let detail = format!("{cause}, and the cluster's setting nat64 is off");
            return self.add_inferred_failure(node, failed(Port, name, "ipv4_only", detail, ENABLE_COMMAND));
        }

        let Some(report) = self.report(node) else {
            return self.add_unobserved(Forward, node);
        };
        if let Some(sighting) = self.find_request(node, |sighting| sighting.device == NAT64 && !sighting.outgoing) {
            let detail = format!("translated to IPv4 as {}, since {cause}", sighting.packet.from);
            return self.add_hop(with_sighting(sighting, passed(Forward, name, detail)));
        }
        if let Some(sighting) = self.find_request(node, |sighting| sighting.device == NAT64) {
            let source = sighting.packet.from.ip();
            if extract_nat64_address(source).is_none() {
                let detail = format!(
                    "the probe enters the translator from {source}, so netd's rule for its source did not apply"
                );
                let hint = format!("exempt the device {NAT64} from the host's IPv6 rules for SNAT and masquerading");
                return self.add_inferred_failure(node, failed(Forward, name, "not_forwarded", detail, hint));
            }
            let detail = format!("the probe enters the translator at {NAT64}, and does not return as IPv4");
            return self.add_inferred_failure(node, failed(Forward, name, "not_programmed", detail, "netctl status"));
        }

        match self.disallowed_client(node, service, report) {
            // The hop of the port names the allow list.
            Some(_) => Continue(()),
            None => self.add_not_forwarded(node),
        }
    }
}
