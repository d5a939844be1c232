//! The fuzz target for the label `netd.https`, users' certificates, and the names and configs of pushed images.

use model::{ServiceSpec, https, pushed_image};

use super::sure;

pub(super) fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let spec = ServiceSpec {
        labels: [(https::LABEL.to_owned(), text.to_string())].into(),
        ..ServiceSpec::default()
    };
    for name in https::routes_from_labels(&spec).unwrap_or_default().keys() {
        // It becomes a part of Caddy's configuration, and the name of a file.
        assert!(
            !name.starts_with(['.', '-']) && !name.contains(['/', '{', '_', ' ']),
            "{name:?}"
        );
    }
    assert!(text.starts_with(pushed_image::short_name(&text)));
    let _ = netd_https::Certificate::parse(bytes, "a.test");
    let _ = netd_https::OrderRecord::decode(bytes);
    let _ = netd_images::Config::parse(bytes.to_vec());
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let examples = [
        "shop.test=80, 'https://*.Shop.test./=81'",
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
