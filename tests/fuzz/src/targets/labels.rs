//! The fuzz target for the labels that guard a service, and for the annotations that a stack's deployment leaves on it.
//!
//! Any client can write these. The input is the value of each label and annotation in turn.

use model::{ServiceSpec, data_sharing, handover};
use netd_deployments::guards::{labels, port_addresses};

use super::sure;

pub(super) fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if has_long_port_range(&text) {
        return;
    }

    for key in [labels::ALLOW_FROM, model::egress::LABEL, port_addresses::LABEL] {
        apply_label(key, &text);
    }
    read_annotations(&text);

    let options = [("device", ":/export"), ("o", &*text)].map(|(key, value)| (key.to_owned(), value.to_owned()));
    let _ = data_sharing::device_of(&options.into());
}

/// Whether the text may name tens of thousands of ports, which take a debug build seconds.
fn has_long_port_range(text: &str) -> bool {
    let mut ends = text.split('-').skip(1);
    ends.any(|end| end.bytes().take_while(u8::is_ascii_digit).count() > 4)
}

fn example_spec() -> ServiceSpec {
    ServiceSpec {
        publish: vec![sure("80:8080".parse()), sure("53:53/udp".parse())],
        ..ServiceSpec::default()
    }
}

/// Adds the label in an update, and then reads it as a stored one.
fn apply_label(key: &str, value: &str) {
    let stored = example_spec();
    let mut labelled = stored.clone();
    labelled.labels.insert(key.to_owned(), value.to_owned());

    let _ = port_addresses::check_for_mistyped_port(&labelled, &stored);
    let _ = port_addresses::apply(&mut labelled.clone(), Some(&stored));
    let _ = labels::apply_narrowing_labels(&mut labelled, &stored);

    let _ = labels::has_labelled_allow_list(&labelled);
    let _ = labels::has_labelled_egress(&labelled);
    let _ = port_addresses::bound_without_label(&labelled);
    let _ = port_addresses::carry_over_label(&[sure("81:8080".parse())], &labelled);
}

fn read_annotations(value: &str) {
    let mut spec = example_spec();
    for key in [
        handover::ANNOTATION,
        data_sharing::Relation::Replaces.annotation(),
        netd_deployments::FIRST_STAGE_ANNOTATION,
    ] {
        spec.annotations.insert(key.to_owned(), value.to_owned());
    }

    let _ = handover::departed_siblings(&spec);
    netd_deployments::end_first_stage(&mut spec);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    [
        "192.0.2.0/24, 2001:db8::1 198.18.0.7",
        "'all'",
        "vpn",
        "192.0.2.7,2001:db8::7",
        "127.0.0.1:80:8080,[::1]:53:53/udp",
        "[::1] \"192.0.2.1:90-92:80-82\"",
        "shop_db,shop_old",
        "addr=192.0.2.1,rw",
        r#"{"shop_db":{"has_left_file":true,"ours":["data"],"theirs":["old"]}}"#,
        r#"{"first_stage":{"run":{}},"second_stage":{"publish":[{"published":80,"target":8080,"proto":"tcp"}],
            "labels":{"netd.allow-from":"192.0.2.0/24","netd.publish.address":"127.0.0.1"},"run":{}}}"#,
    ]
    .map(Vec::from)
    .into()
}
