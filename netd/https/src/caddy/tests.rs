use std::collections::BTreeMap;

use model::{Intent, ServiceSpec, intent::Service};
use serde_json::{Value, json};

use crate::{
    Routes,
    check::{TakenRoutes, validate_service},
};

fn spec_with(routes: Value) -> ServiceSpec {
    serde_json::from_value(json!({"networks": ["app"], "replicas": 1, "https_routes": routes})).unwrap()
}

fn cluster_with(routes: Value) -> Intent {
    let mut intent = Intent::default();
    intent.fields.cluster.acme_email = Some("me@a.test".into());
    let service = Service {
        spec: spec_with(routes),
        ..Service::default()
    };
    intent.services.insert("web".parse().unwrap(), service);
    intent
}

/// Returns Caddy's routes for netd's routes, in their order.
fn site_routes(intent: &Intent) -> Vec<Value> {
    let secrets = BTreeMap::from([("staff", "ann:{env.HOME}\n{file./etc/passwd}:pw".to_owned())]);
    let config = super::config(intent, &Routes::read(intent, &secrets), &["app".parse().unwrap()]);
    let routes = config["apps"]["http"]["servers"]["public"]["routes"]
        .as_array()
        .unwrap();
    let is_site = |route: &&Value| route["match"][0]["host"].is_array() && route["match"][0]["vars_regexp"].is_null();
    routes.iter().filter(is_site).cloned().collect()
}

#[test]
fn specific_routes_come_first() {
    let port = json!({"port": 80});
    let intent = cluster_with(json!({
        "*.a.test": port, "*.a.test/api/v1": port, "b.a.test": port, "b.a.test/api": port, "b.a.test/api/v1": port,
    }));
    let keys = Vec::from_iter(site_routes(&intent).iter().map(|route| {
        let matcher = &route["match"][0];
        [&matcher["host"][0], &matcher["path"][0]]
            .map(|text| text.as_str().unwrap_or_default())
            .concat()
    }));
    assert_eq!(
        keys,
        [
            "b.a.test/api/v1",
            "b.a.test/api",
            "b.a.test",
            "*.a.test/api/v1",
            "*.a.test"
        ]
    );
}

#[test]
fn no_text_of_a_user_is_a_placeholder_and_no_password_is_plain() {
    let intent = cluster_with(json!({
        "a.test": {"port": 80, "password": "staff", "headers": {"X-A": "{file./run/proxy/a.test}"}},
        "b.test": {"redirect": "https://a.test/{file./run/proxy/b.test}"},
    }));
    let text = json!(site_routes(&intent)).to_string();
    // The header, the user, and the redirect's target for the exact path and for longer ones.
    assert_eq!(text.matches("{file.").count(), 4, "{text}");
    assert_eq!(text.matches(r"\\{file.").count(), 4, "{text}");
    assert!(!text.contains("env.HOME"), "{text}");
}

#[test]
fn a_broken_route_answers_503_and_leaves_the_others_alone() {
    for broken in [
        json!({"port": 80, "password": "removed"}),
        json!({"port": 80, "headers": {"X A": "1"}}),
        json!({"redirect": "ftp://b.test"}),
        json!({}),
    ] {
        let intent = cluster_with(json!({"a.test": {"port": 80}, "a.test/admin": broken}));
        let last_handlers = Vec::from_iter(
            site_routes(&intent)
                .iter()
                .map(|route| route["handle"].as_array().unwrap().last().unwrap().clone()),
        );
        assert_eq!(last_handlers[0]["status_code"], 503, "{broken}");
        assert_eq!(last_handlers[1]["handler"], "reverse_proxy", "{broken}");
    }
}

#[test]
fn a_route_that_conflicts_with_another_is_refused() {
    let intent = cluster_with(json!({
        "a.test/api": {"port": 80},
        "www.a.test": {"redirect": "https://a.test"},
    }));
    let refusal = |routes: &Value, taken| {
        let checked = validate_service(&intent, &"new".parse().unwrap(), &spec_with(routes.clone()), taken);
        checked.err().map(|e| e.message)
    };

    let taken = json!({"a.test/api": {"port": 81}});
    assert_eq!(refusal(&taken, TakenRoutes::Share), None);
    for (routes, cause) in [
        (taken, Some("leads to the service web")),
        (json!({"a.test": {"port": 80}, "a.test/api/v2": {"port": 80}}), None),
        (json!({"a.test": {"redirect": "https://a.test/api"}}), None),
        (json!({"a.test": {"redirect": "https://a.test:8443"}}), None),
        (json!({"a.test": {"redirect": "https://www.a.test"}}), Some("circle")),
        (json!({"a.test": {"redirect": "https://a.test/home"}}), Some("circle")),
        (json!({"a.test/API": {"port": 80}}), Some("not a route")),
        (json!({"xn--mnchen-3ya.test": {"port": 80}}), None),
        (json!({"xn--mnchen-3y.test": {"port": 80}}), Some("Punycode")),
        (json!({"xn--abc-.test": {"port": 80}}), Some("not a DNS name")),
    ] {
        let message = refusal(&routes, TakenRoutes::Refuse);
        match cause {
            Some(cause) => assert!(
                message.as_ref().is_some_and(|text| text.contains(cause)),
                "{routes}: {message:?}"
            ),
            None => assert_eq!(message, None, "{routes}"),
        }
    }
}

#[test]
fn the_holder_keeps_a_route_while_an_older_service_takes_it() {
    let mut intent = Intent::default();
    for (name, index, changed) in [("blue", 1, 9), ("green", 2, 5)] {
        let service = Service {
            spec: spec_with(json!({"a.test": {"port": 80}})),
            index,
            changed,
            ..Service::default()
        };
        intent.services.insert(name.parse().unwrap(), service);
    }
    let routes = Routes::read(&intent, &BTreeMap::<&str, String>::new());
    assert!(routes.by_key.values().map(|route| route.service.as_str()).eq(["green"]));
}
