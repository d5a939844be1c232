//! The fuzz target for what netd-run reads from its host, from dockerd and from tasks.

use model::spec::RunSpec;

use crate::{container, files, health, process::Stat};

pub fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    container::fuzz::open(bytes, &text);
    health::status(bytes);
    Stat::parse(bytes);
    let run = RunSpec {
        dns_options: vec!["ndots:2".to_owned()],
        ..RunSpec::default()
    };
    files::resolv_conf(&text, &run);
}
