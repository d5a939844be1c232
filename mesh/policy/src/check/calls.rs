//! Adds what concerns [calls](crate::calls) of published ports to an answer of `netctl policy check`.

use std::net::IpAddr;

use model::api::PolicyAnswer;

use super::{Judgement, explain_verdict};
use crate::{
    calls::Publication,
    party::{ClientFacts, Party},
    rule::Port,
    rule_set::RuleSet,
};

impl RuleSet<'_> {
    /// Corrects an `answer` that lets a task out, if a published port answers at its destination.
    pub(super) fn add_call_verdict(&self, answer: &mut PolicyAnswer, sides: &[Party], way: &Judgement<'_>, port: Port) {
        let address = way.server.addresses.first().copied();
        if way.server.network.is_some() || (address.is_none() && !way.server.is_node) {
            return;
        }

        let sides = [sides, &self.client_facts.sides].concat();
        for server in self.publications_at(address, port) {
            let at_caller = self.judge_call(&sides, server);
            let at_server = self
                .judge_at_target(way.client, server)
                .filter(|_| self.keeps_address(way.client, server, address));

            let name = server.name;
            if let Some(verdict) = at_caller.as_ref().filter(|verdict| !verdict.passes()) {
                *answer = explain_verdict(verdict);
                answer.why += "; the same holds at its published port";
            } else if let Some(verdict) = at_server.filter(|verdict| !verdict.passes()) {
                *answer = explain_verdict(&verdict);
                answer.why += &format!("; {name} publishes that port, and judges a task that calls its own node");
            } else if let Some(verdict) = &at_caller {
                answer.why += &match &verdict.permit {
                    Some(permit) => format!("; {name} publishes that port, and {permit} allows its target"),
                    None => format!(
                        "; {name} publishes that port, and the rule \"{}\" is missing",
                        verdict.needed
                    ),
                };
            }

            if !answer.passes {
                return;
            }
        }
    }

    /// Whether the server's guard may see the call as one from another task. That happens at the client's own node.
    fn keeps_address(&self, client: &Party, server: Publication<'_>, address: Option<IpAddr>) -> bool {
        let ClientFacts {
            nodes,
            is_only_task,
            translated,
            ..
        } = &self.client_facts;
        let calls_itself = *is_only_task && client.service.as_ref() == Some(server.name);
        let is_translated = translated
            .iter()
            .any(|(name, ports)| name == server.name && ports.meets(&server.ports));
        let is_own_node = address.is_none_or(|address| !self.port_hosts.nodes_at(address.into()).is_disjoint(nodes));
        is_own_node && !is_translated && !calls_itself
    }
}
