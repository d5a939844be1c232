use model::api::worker_access;

use super::*;

fn parse(key: &str, value: &str) -> Result<SettingsChange, ApiError> {
    SettingsChange::parse([(key.to_owned(), value.to_owned())].into(), &ClusterFields::default())
}

#[test]
fn settings_are_read_as_people_type_them() {
    let pools = "10.64.0.0/11,10.200.0.0/16";
    for (key, value, shown) in [
        ("encryption", " ON ", Some("on")),
        ("encryption", "false", Some("off")),
        ("encryption", "", None),
        ("encryption-port", "51820", Some("51820")),
        ("encryption-port", "80", None),
        ("encryption-port", "70000", None),
        ("nat64", "On", Some("on")),
        ("nat64", "auto", None),
        ("privileged-tasks", "Deny", Some("deny")),
        ("worker-access", "Read ", Some("read")),
        ("worker-access", "root", None),
        ("default-addr-pool", pools, Some(pools)),
        ("acme-email", " 'Me@example.com'", Some("Me@example.com")),
        ("acme-email", "me", None),
        ("acme-dns-provider", " Route53", Some("route53")),
        ("acme-dns-provider", "manual", None),
        ("acme-dns-provider", "a --b", None),
        (
            "acme-dns-resolvers",
            "192.0.2.1, ::1 [::2]:5353",
            Some("192.0.2.1:53,[::1]:53,[::2]:5353"),
        ),
        ("acme-dns-resolvers", "", Some("system")),
        ("acme-dns-resolvers", "192.0.2.1:0", None),
        ("acme-dns-wait", "120", Some("2m")),
        ("acme-dns-wait", "Auto", Some("auto")),
        ("acme-dns-wait", "0s", None),
        ("acme-dns-wait", "11m", None),
        ("acme-directory", "http://ca.test/dir", None),
        (
            "acme-ca",
            "-----BEGIN CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----",
            None,
        ),
        (
            "https-constraints",
            "node.labels.Edge==1, node.role==worker",
            Some("node.labels.Edge==1,node.role==worker"),
        ),
        ("https-constraints", "edge", None),
        ("https-access-log", "never", None),
        ("colour", "red", None),
    ] {
        let found = parse(key, value).ok().map(|change| change.show());
        assert_eq!(found, shown.map(|shown| vec![format!("{key}={shown}")]));
    }
}

#[test]
fn a_new_cluster_has_the_defaults_of_the_table() {
    // `init` stores these, since an upgraded cluster must not get them.
    let mut intent = Intent::default();
    intent.fields.cluster.nat64 = Some(true);
    intent.fields.cluster.https_image = Some(model::https::DEFAULT_IMAGE.to_owned());

    let views = views(&intent, Some(worker_access::DEFAULT));
    for setting in TABLE {
        let view = views.iter().find(|view| view.key == setting.key).unwrap();
        assert_eq!(view.value, view.default);
        assert!(parse(setting.key, setting.example).is_ok(), "{}", setting.key);
    }
}

#[test]
fn a_value_must_fit_the_cluster() {
    let mut intent = Intent::default();
    intent.fields.networks.or_default("secure".parse().unwrap()).encrypted = true;
    for (key, value, fits) in [
        ("encryption", "off", false),
        ("encryption", "on", true),
        ("encryption-port", "4789", false),
        ("node-grace", "20s", true),
        // The upgrade of this cluster is not finished.
        ("acme-dns-wait", "2m", false),
        ("acme-dns-wait", "auto", true),
    ] {
        assert_eq!(
            parse(key, value).unwrap().command(&intent).is_ok(),
            fits,
            "{key}={value}"
        );
    }
}

#[test]
fn generated_reference_is_current() {
    use manual_blocks::{Table, code, escape};

    // A node omits `worker-access` unless it knows the value.
    let mut settings = views(&Intent::default(), Some(worker_access::DEFAULT));
    assert_eq!(settings.len(), Key::ALL.len() + TABLE.len());
    settings.sort_by(|a, b| a.key.cmp(&b.key));

    let mut table = Table::new(["key", "default", "values", "meaning"]);
    for setting in settings {
        let default = match setting.default.as_str() {
            "" => "none".to_owned(),
            words if words.contains(' ') => words.to_owned(),
            value => code([value]),
        };
        table.add_row([
            &code([setting.key]),
            &default,
            &escape(&setting.range),
            &escape(&setting.help),
        ]);
    }
    manual_blocks::check("configuration.md", "cluster settings", &table.to_string());
}
