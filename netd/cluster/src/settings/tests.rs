use model::{ClusterSettings, Release, TunnelAbilities, api::worker_access, fields::FieldSet, format::CURRENT};

use super::*;

fn parse(key: &str, value: &str) -> Result<SettingsChange, ApiError> {
    SettingsChange::parse([(key.to_owned(), value.to_owned())].into(), &ClusterFields::default())
}

const BARE: TunnelAbilities = TunnelAbilities {
    has_wireguard: false,
    is_on_named_vpn: false,
    is_on_loopback: false,
};
const CAPABLE: TunnelAbilities = TunnelAbilities {
    has_wireguard: true,
    ..BARE
};

/// `requested` has words such as `encryption=off`, and `encrypt` is the key of the founder's file.
fn new_cluster(requested: &[&str], encrypt: bool, abilities: TunnelAbilities) -> Result<NewCluster, ApiError> {
    let pairs = requested.iter().map(|text| text.split_once('=').unwrap());
    let founder = Founder {
        hostname: "n1",
        settings: ClusterSettings::default(),
        encrypt,
        abilities,
    };
    NewCluster::plan(pairs.map(|(key, value)| (key.into(), value.into())).collect(), &founder)
}

#[test]
fn a_new_cluster_is_plain_only_by_an_opt_out_or_a_waiver() {
    let on_vpn = TunnelAbilities {
        is_on_named_vpn: true,
        ..CAPABLE
    };
    let on_loopback = |has_wireguard| TunnelAbilities {
        has_wireguard,
        is_on_loopback: true,
        ..BARE
    };
    for (requested, encrypt, abilities, expected) in [
        ("", true, CAPABLE, "on 4789"),
        ("", true, BARE, "refused"),
        ("", false, BARE, "off 7947"),
        ("", false, on_vpn, "off 7947"),
        ("encryption=off", true, BARE, "off 7947"),
        ("encryption=on", false, CAPABLE, "on 4789"),
        ("encryption=on", false, BARE, "refused"),
        ("data-path-port=14789", true, CAPABLE, "on 14789"),
        ("encryption-port=7947", true, CAPABLE, "on 7947"),
        ("", true, on_vpn, "waived 7947"),
        ("encryption=on", true, on_vpn, "on 4789"),
        ("", true, on_loopback(false), "waived 7947"),
        ("", true, on_loopback(true), "on 4789"),
        ("encryption=on", true, on_loopback(false), "refused"),
        // Nodes of 0.6 know neither a shared port nor a waiver.
        ("format=0.6", true, CAPABLE, "on 7947"),
        ("format=0.6 encryption-port=4789", true, CAPABLE, "refused"),
        ("format=0.6", true, on_loopback(false), "refused"),
    ] {
        let words = Vec::from_iter(requested.split_whitespace());
        let outcome = new_cluster(&words, encrypt, abilities).map_or("refused".to_owned(), |cluster| {
            let show = |key| (TABLE.iter().find(|row| row.key == key).unwrap().show)(&cluster.fields).unwrap();
            format!("{} {}", show("encryption"), show("encryption-port"))
        });
        assert_eq!(outcome, expected, "{requested:?}, encrypt = {encrypt}, {abilities:?}");
    }
}

#[test]
fn a_new_cluster_stores_only_what_its_format_has() {
    for minor in [CURRENT.1 - 1, CURRENT.1] {
        let fields = new_cluster(&[&format!("format=0.{minor}")], true, CAPABLE)
            .unwrap()
            .fields;
        assert_eq!(fields.format, Some(Release(0, minor)));
        assert_eq!(fields.worker_access, Some(CallerRole::Read));
        assert!(fields.requirement().unwrap().release <= Release(0, minor));
    }
    for refused in ["0.3", "0.5", &format!("0.{}", CURRENT.1 + 1), "1.0", "new", ""] {
        let planned = new_cluster(&[&format!("format={refused}")], true, CAPABLE);
        assert_eq!(planned.map_err(|error| error.code), Err(Code::Invalid), "{refused}");
    }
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
    let cluster = new_cluster(&[], true, CAPABLE).unwrap();
    let mut intent = Intent {
        settings: cluster.settings,
        ..Intent::default()
    };
    *intent.fields.cluster = cluster.fields;

    let mut views = views(&intent, intent.fields.cluster.worker_access);
    for view in &mut views {
        // The default of this setting is a sentence.
        if view.key == "encryption-port" {
            view.default = "4789".to_owned();
        }
    }
    let mask = views.iter().find(|view| view.key == "default-addr-pool-mask-length");
    assert_eq!(mask.map(|view| (&*view.value, &*view.default)), Some(("20", "20")));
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
        ("node-grace", "20s", true),
        ("acme-dns-wait", "2m", true),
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
fn protection_can_only_be_strict() {
    assert!(parse("protection", "strict").unwrap().fields.strict_protection);

    let of_update = parse("protection", "standard").err();
    let of_init = new_cluster(&["protection=standard"], true, CAPABLE).err();
    for refusal in [of_update, of_init].map(Option::unwrap) {
        for way in ["policy allow", "DOCKER-USER", "--allow-link-local", "netd.share-data"] {
            assert!(refusal.hint.contains(way), "{refusal:?}");
        }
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
