//! The fuzz target for the labels of HTTPS, users' certificates and passwords, and the names and configs of pushed images.

use model::{ServiceSpec, https, pushed_image};

use super::sure;

pub(super) fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    // The text up to the first `|` lists the routes. Each further part is an option, as `LABEL>VALUE`.
    let mut parts = text.split('|');
    let mut spec = ServiceSpec::default();
    spec.labels
        .extend(parts.next().map(|list| (https::LABEL.to_owned(), list.to_owned())));
    for (label, value) in parts.filter_map(|part| part.split_once('>')) {
        spec.labels
            .insert(format!("{}.{label}", https::LABEL), value.to_owned());
    }
    for key in https::routes_from_labels(&spec).unwrap_or_default().keys() {
        // Both become a part of Caddy's configuration, and the name is also that of a file.
        assert!(
            !key.name.starts_with(['.', '-']) && !key.name.contains(['/', '{', '_', ' ']),
            "{key:?}"
        );
        assert!(!key.path.contains(['{', '*', '%', '?', '[', '\\']), "{key:?}");
    }
    withdraw_first_route(spec);
    let _ = netd_https::password::count_users(bytes);
    assert!(text.contains(pushed_image::name_for_table(&text)));
    assert!(text.starts_with(pushed_image::short_name(&text)));
    let _ = netd_https::Certificate::parse(bytes, "a.test");
    let _ = netd_https::OrderRecord::decode(bytes);
    let _ = netd_https::ExternalAccount::parse(bytes);
    for name in netd_https::env_file::parse(bytes).unwrap_or_default().keys() {
        // A shell reads it without quotes.
        assert!(
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'),
            "{name:?}"
        );
    }
    let lines = Vec::from_iter(text.lines().map(str::to_owned));
    assert!(
        !netd_https::lego::explain_failure(&lines, "")
            .why
            .contains(char::is_control)
    );
    let _ = netd_https::lego::explain_timeout(&lines, "lego has timed out");
    let _ = netd_images::Config::parse(bytes.to_vec());
}

/// Removes a route as a rollback does, which reads the labels again and rewrites them.
fn withdraw_first_route(mut spec: ServiceSpec) {
    if https::follow_labels(&mut spec, &ServiceSpec::default()).is_err() {
        return;
    }

    if let Some(key) = https::routes_of(&spec).keys().next() {
        https::remove_route(&mut spec, key);
    }
    https::narrow_labels_to_routes(&mut spec);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let examples = [
        "# note\r\nexport EAB_KID = 'a\nb' # c\nEAB_HMAC_KEY=\"-_8\\\"\" \\\n",
        "2026/01/02 03:04:05 Could not obtain certificates:\n\turn:ietf:params:acme:error:dns :: no record",
        "2026/01/02 03:04:05 [INFO] Found CNAME entry for \"_acme-challenge.a.test.\": \"b.test.\"\n\
         2026/01/02 03:04:06 [a.test] propagation: time limit exceeded",
        "a.test=80,b.test=81|password>users|password.b.test>staff|redirect.c.test>https://b.test",
        "shop.test=80, 'https://*.Shop.test./=81'",
        "a.test/api=80|strip-prefix>true|headers.a.test/api>X-A: 1\nServer:|redirect.b.test>http://a.test:81/x?y|upstream>h2c",
        "ann:secret\n# a hash\nbob:$2y$05$abcdefghijklmnopqrstuuWG29KuyeAicPCJODk1zjyGvyQUU2awu",
        &pushed_image::name("shop", &"0".repeat(64)),
        r#"{"os":"linux","architecture":"amd64","rootfs":{"diff_ids":["sha256:00"]}}"#,
        "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----\nMAA=\n-----END PRIVATE KEY-----",
    ];
    let mut seeds = Vec::from(examples.map(Vec::from));
    seeds.push(own_certificate().into_bytes());
    seeds.push(
        serde_json::json!({"pem": own_certificate(), "attempts": 3, "next_at": 9, "failure": "refused"})
            .to_string()
            .into_bytes(),
    );
    seeds
}

/// The key is fixed and Ed25519 signs without chance, so a seed of the fuzzer repeats its run.
fn own_certificate() -> String {
    const PKCS8_HEADER: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    let key = sure(rcgen::KeyPair::try_from([PKCS8_HEADER, &[7; 32]].concat()));
    let certificate = sure(sure(rcgen::CertificateParams::new(["a.test".to_owned()])).self_signed(&key));
    let pem = certificate.pem() + &key.serialize_pem();
    sure(netd_https::Certificate::parse(pem.as_bytes(), "a.test"));
    pem
}
