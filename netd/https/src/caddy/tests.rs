use std::collections::BTreeMap;

use model::{Intent, ServiceSpec, intent::Service};
use serde_json::{Value, json};

use crate::{
    Routes,
    check::{TakenRoutes, validate_secrets, validate_service},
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
fn a_path_of_another_service_asks_for_the_password_above_it() {
    let mut intent = cluster_with(json!({"a.test": {"port": 80, "password": "staff"}}));
    intent.fields.cluster.format = Some(model::format::CURRENT);
    intent.services.or_default("web".parse().unwrap()).spec.allow_from = ["192.0.2.0/24".parse().unwrap()].into();
    intent.services.or_default("api".parse().unwrap()).spec =
        spec_with(json!({"a.test/api": {"port": 80}, "b.test": {"port": 80}}));

    let [path, _, other_name] = &Vec::from_iter(site_routes(&intent).iter().map(Value::to_string))[..] else {
        panic!()
    };
    assert!(path.contains("http_basic") && path.contains("192.0.2.0/24"), "{path}");
    assert!(
        !other_name.contains("http_basic") && other_name.contains("X-Forwarded-User"),
        "{other_name}"
    );
}

#[test]
fn no_text_of_a_user_is_a_placeholder_and_no_password_is_plain() {
    let intent = cluster_with(json!({
        "a.test": {"port": 80, "password": "staff", "headers": {"X-A": "{file./run/proxy/a.test}"}},
        "b.test": {"redirect": "https://a.test/{file./run/proxy/b.test}"},
    }));
    let text = json!(site_routes(&intent)).to_string();
    // The header twice, the user, and the redirect's target for the exact path and for longer ones.
    assert_eq!(text.matches("{file.").count(), 5, "{text}");
    assert_eq!(text.matches(r"\\{file.").count(), 5, "{text}");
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
        assert_eq!(
            last_handlers[1]["routes"][0]["handle"][0]["handler"], "reverse_proxy",
            "{broken}"
        );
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
fn a_stored_name_with_wrong_punycode_stays_out_of_the_configuration() {
    let intent = cluster_with(json!({"a.test": {"port": 80}, "xn--mnchen-3y.test/a": {"port": 80}}));
    let routes = Routes::read(&intent, &BTreeMap::<&str, String>::new());

    let config = super::config(&intent, &routes, &["app".parse().unwrap()]).to_string();
    assert!(config.contains("a.test") && !config.contains("xn--"), "{config}");
    assert!(
        routes.views(0, |_| true)[1]
            .problem
            .as_ref()
            .unwrap()
            .to_string()
            .contains("Punycode")
    );
}

#[test]
fn a_circle_that_a_removal_has_closed_is_a_problem_of_its_route() {
    let home = json!({"redirect": "https://a.test/home"});
    for (routes, is_endless) in [
        (json!({"a.test": home, "a.test/home": {"port": 80}}), false),
        (json!({"a.test": home}), true),
    ] {
        let routes = Routes::read(&cluster_with(routes), &BTreeMap::<&str, String>::new());
        let problem = routes.views(0, |_| true).remove(0).problem;
        assert_eq!(
            problem.is_some_and(|text| text.to_string().contains("circle")),
            is_endless
        );
    }
}

#[test]
fn a_stacks_secret_is_suggested_under_its_full_name() {
    let secrets = BTreeMap::from([("shop_staff", "ann:pw".to_owned())]);
    let mut spec = spec_with(json!({"a.test": {"port": 80, "password": "staff"}}));
    spec.labels.insert(model::STACK_LABEL.into(), "shop".into());

    let refusal = validate_secrets(&Intent::default(), &secrets, &"shop_web".parse().unwrap(), &spec, 0);
    assert_eq!(refusal.unwrap_err().hint, "use the name shop_staff");
}

#[test]
fn only_a_service_with_tasks_answers_503_at_zero_replicas() {
    for (task, handler) in [
        (json!({"command": ["true"]}), "static_response"),
        (json!({}), "subroute"),
    ] {
        let mut spec = json!({"networks": ["app"], "replicas": 0, "https_routes": {"a.test": {"port": 80}}});
        spec.as_object_mut().unwrap().extend(task.as_object().unwrap().clone());
        let mut intent = cluster_with(json!({}));
        let service = Service {
            spec: serde_json::from_value(spec).unwrap(),
            ..Service::default()
        };
        intent.services.insert("web".parse().unwrap(), service);

        let routes = site_routes(&intent);
        assert_eq!(
            routes[0]["handle"].as_array().unwrap().last().unwrap()["handler"],
            handler
        );
    }
}
