//! Answers `netctl policy check`.

use std::net::IpAddr;

use model::{
    ApiError, Code, Name,
    api::{PolicyAnswer, PolicyQuestion},
    spec::PolicyMode::{Enforce, Off},
};

use crate::{
    frozen::FrozenGuard,
    party::Party,
    rule::{End, Ports, Rule},
    rule_set::RuleSet,
    verdict::Verdict,
};

fn invalid(why: String) -> ApiError {
    ApiError::new(Code::Invalid, why, "netctl policy check web db:5432")
}

impl RuleSet<'_> {
    /// `holder` finds the service of an endpoint's address. Among several common networks, one denial counts, since a name may lead there.
    ///
    /// The answer follows the rules, and names a guard among `frozen` that may judge otherwise.
    pub fn check(
        &self,
        question: &PolicyQuestion,
        holder: impl Fn(IpAddr) -> Option<Name>,
        frozen: &[FrozenGuard],
    ) -> Result<PolicyAnswer, ApiError> {
        let asked = Rule::parse(&format!("{} {}", question.from, question.to)).map_err(invalid)?;
        let ([asked], Some(port)) = (
            &asked[..],
            asked.first().and_then(|rule| rule.ports).and_then(Ports::single),
        ) else {
            return Err(invalid(format!("{} does not name exactly one port", question.to)));
        };
        let (clients, servers) = (self.parties(&asked.from, &holder)?, self.parties(&asked.to, &holder)?);
        let pairs = clients.iter().flat_map(|from| servers.iter().map(move |to| (from, to)));
        let joined =
            pairs.filter(|(from, to)| from.network == to.network || from.network.is_none() || to.network.is_none());
        let verdicts = Vec::from_iter(joined.map(|(from, to)| (self.judge(from, to, port), from, to)));
        let closed = |why| {
            Ok(PolicyAnswer {
                passes: false,
                why,
                missing: None,
            })
        };
        let Some((best, from, to)) = verdicts
            .iter()
            .max_by_key(|(verdict, ..)| (verdict.passes(), verdict.permit.is_some()))
        else {
            return closed(format!(
                "{} and {} share no network, and no rule joins two",
                asked.from, asked.to
            ));
        };

        let is_internal = |party: &Party| {
            party
                .network
                .as_ref()
                .and_then(|name| self.intent.networks.get(name))
                .is_some_and(|network| network.internal)
        };
        if to.network.is_none() && clients.iter().all(is_internal) {
            return closed(format!("{} is only on internal networks", asked.from));
        }
        let mut answer = describe(best);
        if from.service == to.service && from.service.is_some() && !answer.passes {
            answer.why += "; the way out to its own VIP is always open";
        }
        if from.is_node && !answer.passes {
            answer.why += "; a node always reaches its own tasks";
        }
        if answer.passes
            && let Some((
                denied,
                Party {
                    network: Some(network), ..
                },
                _,
            )) = verdicts.iter().find(|(verdict, ..)| !verdict.passes())
        {
            answer = describe(denied);
            answer.why += &format!(" on {network}, though another of their networks lets it pass");
        }
        if let Some(guard) = frozen
            .iter()
            .find(|guard| guard.belongs_to(from) || guard.belongs_to(to))
        {
            answer.why += &format!("; but {}", guard.describe());
        }
        Ok(answer)
    }

    fn parties(&self, end: &End, holder: impl Fn(IpAddr) -> Option<Name>) -> Result<Vec<Party>, ApiError> {
        let node = Party {
            is_node: true,
            ..Party::default()
        };
        match end {
            End::Service(name) => match self.intent.services.get(name) {
                Some(service) if service.spec.run().host_network => Ok(vec![node]),
                Some(service) => Ok(service
                    .spec
                    .networks
                    .iter()
                    .map(|network| Party::of_service(name, network))
                    .collect()),
                None => Err(ApiError::new(
                    Code::NotFound,
                    format!("no service {name}"),
                    "netctl service ls",
                )),
            },
            End::Range(range) if range.prefix_len() == range.max_prefix_len() => Ok(vec![Party::at(
                self.intent,
                range.addr(),
                holder(range.addr()).as_ref(),
            )]),
            End::Nodes => Ok(vec![node]),
            End::Outside => Ok(vec![Party::default()]),
            _ => Err(invalid(format!("{end} stands for many; name one service or address"))),
        }
    }
}

fn describe(verdict: &Verdict) -> PolicyAnswer {
    let Rule { from, to, .. } = &verdict.needed;
    let why = match (&verdict.permit, verdict.outward, verdict.inward) {
        (Some(permit), ..) => format!("allowed by {permit}"),
        (_, Enforce, _) => format!("no rule allows it, and {from} has policy-out enforce"),
        (_, _, Enforce) => format!("no rule allows it, and {to} has policy-in enforce"),
        (_, Off, Off) => "passes without a rule, since policy is off at both ends".to_owned(),
        _ => "passes without a rule, and is counted by the audit".to_owned(),
    };
    PolicyAnswer {
        passes: verdict.passes(),
        why,
        missing: verdict.permit.is_none().then(|| verdict.needed.to_string()),
    }
}
