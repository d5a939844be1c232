//! The fuzz target for the label `netd.https`, users' certificates, and the names and configs of pushed images.

use model::{ServiceSpec, https, pushed_image};

pub(super) fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let spec = ServiceSpec {
        labels: [(https::LABEL.to_owned(), text.to_string())].into(),
        ..ServiceSpec::default()
    };
    for name in https::labelled(&spec).unwrap_or_default().keys() {
        // It becomes a part of Caddy's configuration, and the name of a file.
        assert!(
            !name.starts_with(['.', '-']) && !name.contains(['/', '{', '_', ' ']),
            "{name:?}"
        );
    }
    assert!(text.starts_with(pushed_image::short(&text)));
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
    examples.map(Vec::from).into()
}
