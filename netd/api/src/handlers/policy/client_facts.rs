//! Finds out where the client of `netctl policy check` runs, which decides how its calls of published ports arrive.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cluster::{nat64, view};
use model::{Intent, Name, PortRange, api::PolicyQuestion};
use netd_gossip::facts::{EndpointFact, Facts};
use policy::{ClientFacts, Party};

pub(super) fn describe_client(intent: &Intent, facts: &Facts, question: &PolicyQuestion) -> ClientFacts {
    let service = policy::asked_client(question, |address| view::service_at(intent, facts, address).cloned());
    let of_service = Vec::from_iter(
        view::endpoints(intent, facts).filter(|endpoint| service.is_some() && endpoint.row.service == service),
    );
    let networks = BTreeSet::from_iter(of_service.iter().map(|endpoint| endpoint.row.vni));

    let mut client = ClientFacts {
        nodes: of_service.iter().map(|endpoint| endpoint.node).collect(),
        is_only_task: !of_service.is_empty() && of_service.len() == networks.len(),
        ..ClientFacts::default()
    };
    if let Ok(address) = question.from.parse()
        && let Some(named) = view::endpoints(intent, facts).find(|endpoint| has_address(endpoint, address))
    {
        client.nodes = BTreeSet::from([named.node]);
        let of_task = of_service
            .iter()
            .filter(|other| other.node == named.node && other.row.slot == named.row.slot);
        client.sides = of_task
            .filter_map(|endpoint| Some(Party::at(intent, endpoint.row.v4?.into(), service.as_ref())))
            .collect();
    }
    if nat64::is_on(intent) && policy::asked_address(question).is_some_and(|address| address.is_ipv6()) {
        client.translated = list_translated_ports(intent, facts);
    }
    client
}

fn has_address(endpoint: &EndpointFact<'_>, address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => endpoint.row.v4 == Some(address),
        IpAddr::V6(address) => endpoint.row.v6 == Some(address),
    }
}

fn list_translated_ports(intent: &Intent, facts: &Facts) -> Vec<(Name, PortRange)> {
    let mut rows = BTreeMap::<_, Vec<_>>::new();
    for endpoint in view::endpoints(intent, facts) {
        rows.entry(endpoint.row.service.as_ref())
            .or_default()
            .push(endpoint.row);
    }

    let mut translated = Vec::new();
    for (name, service) in &intent.services {
        let rows = rows.remove(&Some(name)).unwrap_or_default();
        for ports in service.published().places() {
            if nat64::is_needed(service, &ports, &rows) {
                translated.push((name.clone(), ports));
            }
        }
    }
    translated
}
