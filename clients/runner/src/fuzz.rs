//! The fuzz target for what netd-run reads from its host, from dockerd, from tasks and from other nodes.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

use model::spec::RunSpec;

use crate::{container, data::archive, files, health, leases, process::Stat};

/// Feeds `bytes` to every parser. None may panic; the results do not matter.
pub fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    container::fuzz::open(bytes, &text);
    health::parse_http_status(bytes);
    Stat::parse(bytes);
    let _ = leases::ages(bytes, "12.50 20.00");

    // A slice never makes its reader wait, so one poll reads a frame.
    let mut frames = bytes;
    let mut context = Context::from_waker(Waker::noop());
    while let Poll::Ready(Ok(_)) = pin!(archive::read_frame(&mut frames, &mut [0; 64])).poll(&mut context) {}

    let run = RunSpec {
        dns_options: vec!["ndots:2".to_owned()],
        ..RunSpec::default()
    };
    files::merge_resolv_conf(&text, &run);
}
