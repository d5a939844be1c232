//! The fuzz target for the rules of policy, typed and in labels.

use model::ServiceSpec;
use policy::{Rule, admission, labels};

pub(super) fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    for rule in Rule::parse(&text).unwrap_or_default() {
        // The log stores this text.
        assert_eq!(Rule::parse(&rule.to_string()), Ok(vec![rule]));
    }
    let _ = (text.parse::<model::spec::PolicyMode>(), model::link_local::parse(&text));
    let spec = ServiceSpec {
        labels: [(labels::FROM.to_owned(), text.to_string())].into(),
        ..ServiceSpec::default()
    };
    let _ = admission::check_labels(&"db".parse().expect("a name"), &spec);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    [
        "web db:80,90-99/udp",
        "label:a=b [2001:db8::/32]:443",
        "10.0.0.0/8 stack:shop/icmp",
        "nodes label:a=b:1",
        "enforce",
        "169.254.77.7, 169.254.77.8",
        "169.254.77.7/32 fd00:ec2::254/128",
        "service:nodes network:app",
    ]
    .map(Vec::from)
    .into()
}
