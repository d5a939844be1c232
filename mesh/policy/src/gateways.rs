//! Adds the verdict of a gateway to an answer of `netctl policy check`.
//!
//! A gateway's guard takes what it forwards for the gateway's own traffic. So a connection to the outside meets its
//! policy-in, and one from the outside its policy-out. Whether a connection takes a gateway depends on routes, which
//! the cluster's state does not hold, unless the client has `--egress`.

use model::{
    Name,
    api::{PolicyAnswer, WayOutView},
    spec::PolicyMode::Off,
};

use crate::{party::Party, published::published_targets, rule::Port, rule_set::RuleSet, verdict::Verdict};

/// Where a client's routes lead its packets for an outside address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    Unknown,
    /// They pass no gateway.
    Direct,
    Gateway {
        service: Name,
        network: Name,
    },
    /// The client's service has `--egress`, which wins over its routes. The packets take one of these ways.
    Egress(Vec<WayOutView>),
}

/// What one gateway does with a connection.
pub(crate) struct Passage<'a> {
    gateway: &'a Name,
    /// The flag whose mode applies.
    flag: &'static str,
    verdict: Verdict,
}

impl RuleSet<'_> {
    /// Judges the connection at each gateway that it may pass.
    pub(crate) fn judge_gateways(&self, client: &Party, server: &Party, port: Port, route: &Route) -> Vec<Passage<'_>> {
        // No connection of a node passes a gateway.
        let (inside, network) = match (&client.network, &server.network) {
            (Some(network), None) if !server.is_node => (client, network),
            (None, Some(network)) if !client.is_node => (server, network),
            _ => return Vec::new(),
        };

        let mut passages = Vec::new();
        for (name, service) in &self.intent.services {
            let is_gateway = service.spec.gateway && service.spec.networks.contains(network);
            let is_on_route = match route {
                Route::Unknown => inside.service.as_ref() != Some(name),
                Route::Direct => false,
                Route::Gateway { service, network: used } => service == name && used == network,
                Route::Egress(ways) => ways.iter().any(|way| way.gateway.as_ref() == Some(name)),
            };
            if !is_gateway || !is_on_route {
                continue;
            }

            // The guards at both ends see the outside address, and have been judged with it.
            let gateway = Party::of_service(name, network);
            let (flag, verdict) = if client.network.is_some() {
                (
                    "policy-in",
                    Verdict {
                        outward: Off,
                        ..self.judge(client, &gateway, port)
                    },
                )
            } else {
                (
                    "policy-out",
                    Verdict {
                        inward: Off,
                        ..self.judge(&gateway, server, port)
                    },
                )
            };
            passages.push(Passage {
                gateway: name,
                flag,
                verdict,
            });
        }
        passages
    }

    /// Whether an outside client reaches this port of `server` only through another service, a gateway.
    pub(crate) fn is_behind_gateway(&self, server: &Party, port: Port) -> bool {
        self.service_of(server).is_some_and(|service| {
            !service.spec.gateway && !published_targets(service).any(|target| target.ports.contains(port))
        })
    }
}

/// Corrects an `answer` that lets a connection pass, if the gateway of the client's `--egress` denies it.
pub(crate) fn add_denied_passages(answer: &mut PolicyAnswer, passages: &[Passage<'_>]) {
    if passages.iter().any(|passage| !passage.verdict.passes()) {
        add_passages(answer, passages, true);
    }
}

/// Corrects an `answer` that lets a connection pass. `needs_gateway` says that it has no way but the `passages`.
pub(crate) fn add_passages(answer: &mut PolicyAnswer, passages: &[Passage<'_>], needs_gateway: bool) {
    let Some(Passage { gateway, flag, verdict }) = passages.iter().find(|passage| !passage.verdict.passes()) else {
        if let Some(passage) = passages.first().filter(|_| needs_gateway) {
            answer.why += &format!(
                "; it needs a route via the gateway {}, which admits it",
                passage.gateway
            );
        }
        return;
    };

    let needed = &verdict.needed;
    if needs_gateway && passages.iter().all(|passage| !passage.verdict.passes()) {
        answer.passes = false;
        answer.why = format!("no rule allows it at the gateway {gateway}, which has {flag} enforce");
    } else {
        answer.why += &format!(
            "; but if it is routed via the gateway {gateway}, which has {flag} enforce, it needs the rule \"{needed}\""
        );
    }
    answer.missing = Some(needed.to_string());
}
