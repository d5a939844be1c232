//! The records of released guards, over several requests of deployments that may be interrupted anywhere.

use std::collections::BTreeSet;

use model::{ApiError, intent::Network};
use proptest::{
    collection::{btree_set, vec},
    prelude::*,
    sample::select,
};

use super::*;
use crate::guards::{
    allow_list,
    released::{INHERITED_GUARDS, drop_outdated_note},
    with_service,
};

/// The services of the stack `shop`, and the leader's records.
#[derive(Default)]
struct Stack {
    intent: Intent,
    records: ReleaseRecords,
    revision: u64,
}

impl Stack {
    fn spec_of(&self, service: &str) -> Option<ServiceSpec> {
        Some(self.intent.services.get(&name(service))?.spec.clone())
    }

    /// Stores a specification, as netctl's flags do.
    fn store(&mut self, service: &str, spec: &ServiceSpec) {
        self.revision += 1;
        self.intent = with_service(&self.intent, &name(service), spec);
        self.intent.services.get_mut(&name(service)).unwrap().changed = self.revision;
    }

    /// Deploys a service, too late to count as a successor by its program. It keeps its allow list.
    fn deploy(&mut self, service: &str, json: Value) -> Result<ServiceSpec, ApiError> {
        let mut spec = in_stack(json);
        spec.allow_from = self.spec_of(service).unwrap_or_default().allow_from;

        let request = DeployRequest {
            now: 3600,
            omits_addresses: true,
        };
        protect_successor(&self.intent, self.records.clone(), &name(service), &mut spec, request)?;
        record_change(&mut self.records, &self.intent, &name(service), Some(&spec), 0);
        self.store(service, &spec);
        Ok(spec)
    }

    fn remove(&mut self, service: &str) {
        record_change(&mut self.records, &self.intent, &name(service), None, 0);
        self.intent.services.remove(&name(service));
    }
}

fn listed(ports: &str) -> ServiceSpec {
    in_stack(json!({"ports": ports, "allow_from": ["10.0.0.0/8"]}))
}

#[test]
fn a_released_port_stays_closed_when_its_former_service_is_removed() {
    let mut stack = Stack::default();
    stack.store("db", &listed("5432"));
    stack.deploy("db", json!({})).unwrap();
    stack.remove("db");

    let store = stack.deploy("store", json!({"ports": "5432"})).unwrap();
    assert_eq!(store.traffic(), listed("").traffic());
}

#[test]
fn a_service_that_is_renamed_without_prune_passes_its_guards_on() {
    for (command, is_in_file, inherits) in [("serve", false, true), ("serve", true, false), ("work", false, false)] {
        let mut old = in_stack(json!({"command": ["serve"], "ports": "80", "allow_from": ["10.0.0.0/8"]}));
        old.policy_in = Some(model::spec::PolicyMode::Enforce);
        let mut stack = Stack::default();
        stack.store("web", &old);

        let mut deployment = model::handover::Deployment::default();
        deployment
            .siblings
            .insert(name("web"), stack.intent.services[&name("web")].clone());
        deployment
            .in_file
            .extend(is_in_file.then(|| (name("web"), old.clone())));
        let mut new = in_stack(json!({"command": [command], "ports": "81"}));
        deployment.annotate(&name("site"), &mut new, None);

        let request = DeployRequest {
            now: 0,
            omits_addresses: false,
        };
        protect_successor(&stack.intent, stack.records, &name("site"), &mut new, request).unwrap();
        assert_eq!(new.allow_from == old.allow_from, inherits, "{command} {is_in_file}");
        assert_eq!(new.policy_in.is_some(), inherits);
    }
}

#[test]
fn a_lifted_list_does_not_return_at_the_next_rename() {
    let site = json!({"labels": {"netd.https": "a.test=80"}});
    let mut stack = Stack::default();
    stack.store(
        "web",
        &ServiceSpec {
            allow_from: listed("").allow_from,
            ..in_stack(site.clone())
        },
    );
    stack.remove("web");
    assert_eq!(
        stack.deploy("web2", site.clone()).unwrap().traffic(),
        listed("").traffic()
    );

    stack.store("web2", &in_stack(site.clone()));
    assert!(stack.deploy("web3", site).unwrap().allow_from.is_empty());
}

#[test]
fn a_route_moves_without_the_password_of_a_path_that_stays() {
    let mut stack = Stack::default();
    stack.store("web", &in_stack(routes(&[("a.test", ""), ("a.test/admin", "staff")])));
    stack.deploy("web", routes(&[("a.test/admin", "staff")])).unwrap();

    assert!(
        stack
            .deploy("front", json!({"labels": {"netd.https": "a.test=80"}}))
            .is_ok()
    );
}

#[test]
fn the_step_that_would_open_a_guarded_path_is_refused() {
    let site = ("front", routes(&[("a.test", "")]));
    let guarded = ("office", routes(&[("a.test/admin", "staff")]));
    let declining = (
        "front",
        json!({"labels": {"netd.https": "a.test=80", "netd.https.password": "none"}}),
    );

    // The result of each deployment has the password.
    for (steps, is_allowed) in [
        ([&site, &guarded], false),
        ([&guarded, &site], true),
        ([&declining, &guarded], true),
    ] {
        let mut stack = Stack::default();
        stack.store("web", &in_stack(routes(&[("a.test", ""), ("a.test/admin", "staff")])));
        stack.remove("web");

        let mut results = steps.iter().map(|(service, json)| stack.deploy(service, json.clone()));
        assert_eq!(results.all(|result| result.is_ok()), is_allowed, "{steps:?}");
    }
}

#[test]
fn an_external_network_does_not_keep_the_guards_of_a_removed_stack() {
    let mut stack = Stack::default();
    let networks = vec![name("shop_default"), name("proxy")];
    for (vni, network) in (4097..).zip(&networks) {
        let stored = Network {
            vni: model::Vni::try_from(vni).unwrap(),
            subnet: "10.77.0.0/16".parse().unwrap(),
            subnet6: None,
            further_subnets: Vec::new(),
            internal: false,
            mtu: None,
        };
        stack.intent.networks.insert(network.clone(), stored);
    }
    stack.store(
        "web",
        &ServiceSpec {
            networks,
            ..listed("80")
        },
    );
    stack.remove("web");
    assert_eq!(stack.records.len(), 1);

    stack.intent.networks.remove(&name("shop_default"));
    assert!(
        stack
            .deploy("web", json!({"ports": "80"}))
            .unwrap()
            .allow_from
            .is_empty()
    );
}

#[test]
fn the_note_of_an_inherited_guard_stays_until_that_is_lifted_or_labelled() {
    for (json, keeps_note) in [
        (json!({"allow_from": ["10.0.0.0/8"], "replicas": 3}), true),
        (
            json!({"allow_from": ["10.0.0.0/8"], "labels": {"netd.allow-from": "10.0.0.0/8"}}),
            false,
        ),
        (json!({}), false),
    ] {
        let mut next = in_stack(json.clone());
        next.annotations.insert(INHERITED_GUARDS.into(), "a list".into());
        drop_outdated_note(&mut next, &listed(""));
        assert_eq!(next.annotations.contains_key(INHERITED_GUARDS), keeps_note, "{json}");
    }
}

#[derive(Debug, Clone)]
enum Request {
    /// Deploys the service with those of these ports that no other one holds.
    Deploy(BTreeSet<u16>),
    SetList(Option<&'static str>),
    Remove,
}

fn any_request() -> impl Strategy<Value = Request> {
    prop_oneof![
        2 => btree_set(80..83_u16, 0..3).prop_map(Request::Deploy),
        1 => select(vec![None, Some("10.0.0.0/8"), Some("192.0.2.0/24")]).prop_map(Request::SetList),
        1 => Just(Request::Remove),
    ]
}

proptest! {
    #[test]
    fn a_port_passes_on_with_the_list_of_its_last_holder(
        requests in vec((select(vec!["a", "b", "c"]), any_request()), 1..60),
    ) {
        check_history(requests);
    }
}

fn check_history(requests: Vec<(&str, Request)>) {
    let mut stack = Stack::default();
    // The last holder of each port with its list, and the last list of each name.
    let mut by_port: BTreeMap<u16, (&str, allow_list::AllowList)> = BTreeMap::new();
    let mut by_name: BTreeMap<&str, allow_list::AllowList> = BTreeMap::new();

    for (service, request) in requests {
        let stored = stack.spec_of(service);
        match request {
            Request::Remove => stack.remove(service),
            Request::SetList(list) => {
                let Some(mut spec) = stored else { continue };
                spec.allow_from = BTreeSet::from_iter(list.map(|range| range.parse().unwrap()));
                stack.store(service, &spec);
            }
            Request::Deploy(mut ports) => {
                for (_, other) in stack
                    .intent
                    .services
                    .iter()
                    .filter(|(other, _)| other.as_str() != service)
                {
                    ports.retain(|port| !other.spec.publish.iter().any(|held| held.published == *port));
                }
                let text = Vec::from_iter(ports.iter().map(u16::to_string)).join(" ");
                let result = stack.deploy(service, json!({"ports": text}));

                let taken = ports.iter().filter_map(|port| by_port.get(port));
                let of_others = taken.filter(|(holder, _)| stored.is_none() || *holder != service);
                let lists = Vec::from_iter(of_others.map(|(_, list)| list));
                let opens_a_port =
                    |spec: &ServiceSpec| lists.iter().any(|list| allow_list::is_widened(list, &spec.allow_from));
                if let Some(stored) = &stored {
                    assert_eq!(result.is_err(), opens_a_port(stored));
                } else {
                    let created = result.unwrap();
                    let may_inherit = lists
                        .iter()
                        .copied()
                        .chain(by_name.get(service))
                        .any(|list| !list.is_empty());
                    assert!(!opens_a_port(&created));
                    assert!(may_inherit || created.allow_from.is_empty());
                }
            }
        }

        if let Some(spec) = stack.spec_of(service) {
            for port in &spec.publish {
                by_port.insert(port.published, (service, spec.allow_from.clone()));
            }
            by_name.insert(service, spec.allow_from);
        }
    }
}
