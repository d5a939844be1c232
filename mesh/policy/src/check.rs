//! Answers `netctl policy check`, which asks whether a client may connect to a server's port, and why.
//!
//! A service may be on several networks, so each end of the question becomes one [`Party`] per network. Each pair
//! that can reach each other is judged, and the verdicts are combined into one answer. No packet is sent.

mod calls;

use std::net::IpAddr;

use model::{
    ApiError, Code, Name,
    api::{PolicyAnswer, PolicyQuestion},
    link_local,
    spec::PolicyMode::{Enforce, Off},
};

use crate::{
    egress::add_ways_out,
    frozen::FrozenGuard,
    gateways::{Route, add_denied_passages, add_passages},
    party::Party,
    proxy,
    rule::{End, Port, Ports, Rule},
    rule_set::RuleSet,
    verdict::Verdict,
};

fn invalid_question(why: impl ToString) -> ApiError {
    ApiError::new(Code::Invalid, why.to_string(), "netctl policy check web db:5432")
}

/// The verdict for one pair of client and server.
struct Judgement<'a> {
    verdict: Verdict,
    client: &'a Party,
    server: &'a Party,
}

impl RuleSet<'_> {
    /// Says whether the rules let a connection pass. `service_at` finds the service of an endpoint's address.
    ///
    /// If the ends share several networks, a denial on one of them counts, since a name may resolve to that one.
    /// The answer also mentions a node among `frozen` that may decide otherwise, because its policy is outdated.
    /// `route` is the client's way to the [`asked_address`].
    pub fn check(
        &self,
        question: &PolicyQuestion,
        service_at: impl Fn(IpAddr) -> Option<Name>,
        frozen: &[FrozenGuard],
        route: &Route,
    ) -> Result<PolicyAnswer, ApiError> {
        let (asked, port) = parse_question(question)?;
        let mut clients = self.resolve_parties(&asked.from, &service_at)?;
        let servers = self.resolve_parties(&asked.to, &service_at)?;
        if let Some(answer) = self.answer_without_rules(&clients, &servers) {
            return Ok(answer);
        }

        let sides = clients.clone();
        if let [server] = &servers[..]
            && server.network.is_none()
            && !clients.iter().any(|client| server.is_group_of(self.intent, client))
            && let Err(why) = self.keep_sides_towards_outside(&mut clients, server.addresses.first().copied(), route)
        {
            return Ok(unreachable_answer(format!("{} {why}", asked.from)));
        }

        let servers = Vec::from_iter(servers.into_iter().map(|server| self.identify_server(server)));
        let judgements = self.judge_pairs(&clients, &servers, port);
        // Prefer a pair that passes, and among those one that a rule allows.
        let best = judgements
            .iter()
            .max_by_key(|judgement| (judgement.verdict.passes(), judgement.verdict.permit.is_some()));
        let Some(best) = best else {
            let mut why = format!(
                "{} and {} share no network, and no rule joins two",
                asked.from, asked.to
            );
            if clients.iter().any(proxy::is_proxy) {
                why.push_str("; the proxy reaches only the port of an HTTPS route, at the service's VIP");
            }
            return Ok(unreachable_answer(why));
        };
        let Judgement { client, server, .. } = best;
        let is_to_group = server.is_group_of(self.intent, client);
        let passages = Vec::from_iter(
            judgements
                .iter()
                .flat_map(|pair| self.judge_gateways(pair.client, pair.server, port, route)),
        );
        let is_shut_in = server.network.is_none() && clients.iter().all(|client| self.is_on_internal_network(client));
        if !is_to_group && is_shut_in && passages.is_empty() {
            return Ok(unreachable_answer(format!(
                "{} is only on internal networks",
                asked.from
            )));
        }

        let mut answer = explain_judgements(best, &judgements);
        if is_to_group && answer.passes {
            answer.why = format!(
                "{} may send to its whole network; each receiver's policy-in judges its own copy",
                asked.from
            );
        } else if answer.passes
            && let Route::Egress(ways) = route
        {
            add_denied_passages(&mut answer, &passages);
            if answer.passes {
                add_ways_out(&mut answer, ways);
            }
        } else if answer.passes {
            let needs_gateway =
                is_shut_in || matches!(route, Route::Gateway { .. }) || self.is_behind_gateway(server, port);
            add_passages(&mut answer, &passages, needs_gateway);
        }
        if answer.passes {
            self.add_call_verdict(&mut answer, &sides, best, port);
        }
        if let Some(guard) = frozen
            .iter()
            .find(|guard| guard.belongs_to(client) || guard.belongs_to(server))
        {
            answer.why += &format!("; but {}", guard.describe());
        }
        Ok(answer)
    }

    /// Judges each pair that is on the same network, or of which one side is outside all networks, or between which
    /// an HTTPS route leads.
    fn judge_pairs<'p>(&self, clients: &'p [Party], servers: &'p [Party], port: Port) -> Vec<Judgement<'p>> {
        let mut judgements = Vec::new();
        for client in clients {
            for server in servers {
                let is_outside = client.network.is_none() || server.network.is_none();
                let is_routed = proxy::reaches(self.intent, client, server, port);
                if client.network == server.network || is_outside || is_routed {
                    // A task reaches a service's name at its VIP, which may translate the port.
                    let is_to_vip = client.network == server.network && server.addresses.is_empty();
                    let port_of_tasks = if is_to_vip {
                        self.port_behind_vip(server, port)
                    } else {
                        port
                    };
                    let verdict = self.judge(client, server, port_of_tasks);
                    judgements.push(Judgement {
                        verdict,
                        client,
                        server,
                    });
                }
            }
        }
        judgements
    }

    /// The answer for a task that calls itself, or a closed metadata address. No rule changes those.
    fn answer_without_rules(&self, clients: &[Party], servers: &[Party]) -> Option<PolicyAnswer> {
        let client = clients.first().filter(|client| client.network.is_some())?;
        let server = servers.first()?;
        if self.client_facts.is_only_task && client.service == server.service {
            return Some(PolicyAnswer {
                passes: true,
                why: "passes without a rule, since the service's only task calls itself; a second task would be \
                      judged like any client"
                    .to_owned(),
                missing: None,
            });
        }

        let address = server.addresses.first()?;
        let is_opened = self
            .service_of(client)
            .is_some_and(|service| link_local::opened(&service.spec).any(|opened| opened == *address));
        (link_local::closed_metadata(self.intent).contains(address) && !is_opened).then(|| {
            unreachable_answer(format!(
                "{address} is closed as a cloud's metadata address; no rule opens it, but a service's \
                 --allow-link-local does"
            ))
        })
    }

    fn is_on_internal_network(&self, party: &Party) -> bool {
        let network = party.network.as_ref().and_then(|name| self.intent.networks.get(name));
        network.is_some_and(|network| network.internal)
    }

    /// The parties that one end of a question stands for. Fails unless it names one service or address.
    fn resolve_parties(&self, end: &End, service_at: impl Fn(IpAddr) -> Option<Name>) -> Result<Vec<Party>, ApiError> {
        match end {
            End::Service(name) => match self.intent.services.get(name) {
                Some(service) if service.spec.run().host_network => Ok(vec![Party::node()]),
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
                service_at(range.addr()).as_ref(),
            )]),
            End::Nodes => Ok(vec![Party::node()]),
            End::Outside => Ok(vec![Party::default()]),
            _ => Err(invalid_question(format!(
                "{end} stands for many; name one service or address"
            ))),
        }
    }
}

/// The client's service, if the question names that or the address of one of its tasks.
pub fn asked_client(question: &PolicyQuestion, service_at: impl Fn(IpAddr) -> Option<Name>) -> Option<Name> {
    match parse_question(question).ok()?.0.from {
        End::Service(name) => Some(name),
        End::Range(range) => service_at(range.addr()),
        _ => None,
    }
}

/// Whether the question names the server by the word `outside`.
pub fn asks_for_outside(question: &PolicyQuestion) -> bool {
    parse_question(question).is_ok_and(|(asked, _)| asked.to == End::Outside)
}

/// The server's address, if the question names the server by one.
pub fn asked_address(question: &PolicyQuestion) -> Option<IpAddr> {
    match parse_question(question).ok()?.0.to {
        End::Range(range) => Some(range.addr()),
        _ => None,
    }
}

/// Parses a question as a rule, which must have exactly one port.
fn parse_question(question: &PolicyQuestion) -> Result<(Rule, Port), ApiError> {
    let rules = Rule::parse(&format!("{} {}", question.from, question.to)).map_err(invalid_question)?;
    if let [rule] = rules.as_slice()
        && let Some(port) = rule.ports.and_then(Ports::single)
    {
        return Ok((rule.clone(), port));
    }
    Err(invalid_question(format!(
        "{} does not name exactly one port",
        question.to
    )))
}

/// The answer for a connection that no rule could allow.
fn unreachable_answer(why: String) -> PolicyAnswer {
    PolicyAnswer {
        passes: false,
        why,
        missing: None,
    }
}

/// Explains the most permissive judgement, `best`, unless it passes while another network denies the connection.
fn explain_judgements(best: &Judgement<'_>, all: &[Judgement<'_>]) -> PolicyAnswer {
    if !best.verdict.passes() {
        return explain_denial(best);
    }

    if let Some(denied) = all.iter().find(|judgement| !judgement.verdict.passes())
        && let Some(network) = &denied.client.network
    {
        let mut answer = explain_verdict(&denied.verdict);
        answer.why += &format!(" on {network}, though another of their networks lets it pass");
        return answer;
    }
    explain_verdict(&best.verdict)
}

/// Explains a denial, and mentions the built-in exceptions that the verdict does not cover.
fn explain_denial(
    Judgement {
        verdict,
        client,
        server,
    }: &Judgement<'_>,
) -> PolicyAnswer {
    let mut answer = explain_verdict(verdict);
    if client.service.is_some() && client.service == server.service {
        answer.why += "; the way out to its own VIP is always open";
    }
    if client.is_node {
        answer.why += "; a node always reaches its own tasks";
    }
    answer
}

fn explain_verdict(verdict: &Verdict) -> PolicyAnswer {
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
