use serde_json::{Value, json};

use super::{options::Redirect, *};

fn with(labels: &[(&str, &str)]) -> ServiceSpec {
    let labels = labels
        .iter()
        .map(|(key, text)| (key.to_string(), text.to_string()))
        .collect();
    ServiceSpec {
        labels,
        ..ServiceSpec::default()
    }
}

/// Returns the routes of these labels as the API shows them.
fn read(labels: &[(&str, &str)]) -> Value {
    let routes = check_labels(&with(labels)).unwrap();
    Value::from_iter(routes.iter().map(|(key, route)| (key.to_string(), json!(route))))
}

fn key(text: &str) -> RouteKey {
    RouteKey::parse(text).unwrap()
}

fn route(fields: Value) -> HttpsRouteSpec {
    serde_json::from_value(fields).unwrap()
}

#[test]
fn a_label_is_read_as_people_type_it() {
    for (text, expected_key) in [
        ("a.test=80", "a.test"),
        (" A.Test. = 80 ,", "a.test"),
        ("\"https://a.test/=80\"", "a.test"),
        ("a.test=80\r\na.test:443=80\r\n", "a.test"),
        ("HTTPS://a.test:443/API/v1/=80", "a.test/api/v1"),
        ("a.test/Bücher=80", "a.test/bücher"),
    ] {
        assert_eq!(read(&[(LABEL, text)]), json!({expected_key: {"port": 80}}), "{text}");
    }
}

#[test]
fn anything_but_a_route_and_a_port_is_refused_with_its_cause() {
    for (text, cause) in [
        ("a.test", "lacks the port"),
        ("a.test=0", "not a port"),
        ("a.test:8080", "has a port"),
        ("http://a.test=80", "scheme"),
        ("192.0.2.1=80", "an address"),
        ("bücher.test=80", "ASCII"),
        ("{env.HOME}=80", "not a DNS name"),
        ("..=80", "not a DNS name"),
        ("a.*.test=80", "not a DNS name"),
        ("=80", "not a DNS name"),
        ("/api=80", "not a DNS name"),
        ("a.test=80,a.test=81", "two ports"),
        ("a.test/api=80,a.test/API/=81", "two ports"),
        ("a.test/api/*=80", "a prefix"),
        ("a.test/a%20b=80", "percent"),
        ("a.test/{env.HOME}=80", "no plain path"),
        ("a.test/api?v=80", "no plain path"),
        ("a.test/a/../b=80", "`..`"),
        ("a.test//b=80", "empty segment"),
    ] {
        let message = routes_from_labels(&with(&[(LABEL, text)])).unwrap_err().message;
        assert!(message.contains(cause), "{text}: {message}");
    }
}

#[test]
fn an_option_applies_to_the_routes_that_it_suits_unless_one_overrides_it() {
    let routes = read(&[
        (LABEL, "a.test=80, a.test/api=81, b.test/rpc=82"),
        ("netd.https.redirect.www.a.test", "a.test"),
        ("netd.https.certificate.a.test", "pem"),
        ("netd.https.strip-prefix", "true"),
        ("netd.https.strip-prefix.b.test/rpc", "false"),
        ("netd.https.password", "staff"),
        ("netd.https.password.www.a.test", "none"),
        ("netd.https.upstream.B.test/RPC", "grpc"),
        ("netd.https.headers.a.test", "x-frame-options: DENY\r\n\r\nServer:\n"),
    ]);
    let headers = json!({"X-Frame-Options": "DENY", "Server": ""});
    assert_eq!(
        routes,
        json!({
            "a.test": {"port": 80, "certificate": "pem", "password": "staff", "headers": headers},
            "a.test/api": {"port": 81, "certificate": "pem", "password": "staff", "strip_prefix": true},
            "b.test/rpc": {"port": 82, "password": "staff", "upstream": "h2c"},
            "www.a.test": {"redirect": "https://a.test"},
        })
    );
}

#[test]
fn none_switches_all_labels_off() {
    let labels = [(LABEL, "none"), ("netd.https.redirect.www.a.test", "a.test")];
    assert_eq!(read(&labels), json!({}));
}

#[test]
fn a_template_may_switch_stripping_off_where_no_route_has_a_path() {
    let labels = [(LABEL, "a.test=80"), ("netd.https.strip-prefix", "false")];
    assert_eq!(read(&labels), json!({"a.test": {"port": 80}}));
}

#[test]
fn an_option_without_effect_is_refused() {
    for (label, value, cause) in [
        ("netd.https.pasword", "staff", "applies to no name"),
        ("netd.https.password.b.test", "staff", "applies to no name"),
        ("netd.https.password.a.test/admin", "staff", "applies to no name"),
        ("netd.https.password", " ", "is empty"),
        ("netd.https.strip-prefix", "true", "applies to no name"),
        ("netd.https.strip-prefix.a.test", "true", "no path to strip"),
        ("netd.https.redirect.a.test", "b.test", "both a port and a redirect"),
        ("netd.https.redirect.b.test", "ftp://a.test", "no URL of HTTP"),
        ("netd.https.redirect.b.test", "/sale", "names no host"),
        ("netd.https.upstream", "h3", "not http, h2c or tls"),
        ("netd.https.headers", "DENY", "no header"),
        ("netd.https.headers", "X-*: 1", "no header's name"),
        ("netd.https.headers", "content-length: 1", "depends on each response"),
        ("netd.https.headers", "X-A: \u{1b}[2J", "control character"),
        ("netd.https.headers", &format!("X-A: {}", "a".repeat(5000)), "more than"),
    ] {
        let refusal = check_labels(&with(&[(LABEL, "a.test=80"), (label, value)])).unwrap_err();
        assert!(refusal.message.contains(cause), "{label}: {}", refusal.message);
    }
}

#[test]
fn a_redirect_keeps_all_but_the_spelling_of_its_host() {
    for (text, url) in [
        ("Shop.test", "https://shop.test"),
        ("HTTP://shop.test:8080/Sale", "http://shop.test:8080/Sale"),
        (
            "shop.test?from=https://old.test",
            "https://shop.test?from=https://old.test",
        ),
    ] {
        assert_eq!(Redirect::parse(text).unwrap().to_string(), url);
    }
}

#[test]
fn a_key_covers_whole_segments_and_one_label_of_a_wildcard() {
    for (route, name, path, expected) in [
        ("a.test", "a.test", "/api", true),
        ("a.test/api", "a.test", "/api", true),
        ("a.test/api", "a.test", "/api/v1", true),
        ("a.test/api", "a.test", "/apiary", false),
        ("*.a.test", "b.a.test", "", true),
        ("*.a.test", "c.b.a.test", "", false),
        ("a.test", "localhost", "", false),
    ] {
        assert_eq!(key(route).covers(name, path), expected, "{route}, {name}{path}");
    }
}

#[test]
fn a_route_stands_in_the_older_field_whenever_that_can_hold_it() {
    let mut spec = ServiceSpec::default();
    set_route(
        &mut spec,
        &key("a.test"),
        route(json!({"port": 80, "password": "staff"})),
    );
    set_route(&mut spec, &key("a.test/api"), route(json!({"port": 81})));
    assert!(spec.https.is_empty());

    set_route(
        &mut spec,
        &key("a.test"),
        route(json!({"port": 80, "certificate": "pem"})),
    );
    assert!(spec.https.keys().eq(["a.test"]));
    assert!(spec.https_routes.keys().eq(["a.test/api"]));
    assert_eq!(routed_ports(&spec), [80, 81].into());
}

#[test]
fn a_wrong_label_is_refused_only_if_it_is_new_or_changed() {
    for labels in [[(LABEL, "true")], [("netd.https.redirect", "on")]] {
        let had = with(&labels);
        let mut spec = had.clone();
        follow_labels(&mut spec, &had).unwrap();
        assert_eq!(spec, had);

        assert!(follow_labels(&mut spec, &ServiceSpec::default()).is_err());
        assert!(follow_labels(&mut with(&[(labels[0].0, "yes")]), &had).is_err());
    }
}

#[test]
fn labels_change_only_their_own_routes() {
    let mut had = with(&[(LABEL, "old.test=80, old.test/api=80")]);
    set_route(&mut had, &key("typed.test"), route(json!({"port": 81})));
    follow_labels(&mut had, &ServiceSpec::default()).unwrap();

    let mut spec = with(&[(LABEL, "new.test=80"), ("netd.https.certificate.new.test", "pem")]);
    (spec.https, spec.https_routes) = (had.https.clone(), had.https_routes.clone());
    follow_labels(&mut spec, &had).unwrap();
    assert!(routes_of(&spec).keys().eq(&[key("new.test"), key("typed.test")]));
    assert_eq!(spec.https["new.test"].certificate.as_deref(), Some("pem"));
}

#[test]
fn a_new_label_does_not_drop_the_password_of_a_typed_route() {
    let mut had = ServiceSpec::default();
    set_route(
        &mut had,
        &key("a.test"),
        route(json!({"port": 80, "password": "staff"})),
    );
    let refusal = follow_labels(&mut with(&[(LABEL, "a.test=80")]), &had).unwrap_err();
    assert!(refusal.message.contains("has a password"), "{}", refusal.message);
}
