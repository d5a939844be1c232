//! Adds a service's ways out, which its option `--egress` chooses, to an answer of `netctl policy check`.

use model::api::{PolicyAnswer, WayOutView};

/// Completes an `answer` that lets a connection pass, which takes one of these `ways`.
///
/// A way that a fault has closed is only mentioned, since the answer judges the configuration. A family without an
/// address never passes.
pub(crate) fn add_ways_out(answer: &mut PolicyAnswer, ways: &[WayOutView]) {
    if ways.iter().all(WayOutView::lacks_address) {
        answer.passes = false;
        answer.missing = None;
        "policy lets it pass".clone_into(&mut answer.why);
    }

    for way in ways {
        let node = way.hostname.as_deref().unwrap_or_default();
        answer.why += &match (&way.closed, way.address, &way.gateway) {
            (Some(cause), ..) if way.lacks_address() => match way.family {
                Some(family) => format!("; but the client's {family} is refused: {cause}"),
                None => continue,
            },
            (Some(cause), ..) => format!("; but the client's way out is closed now: {cause}"),
            (None, Some(address), _) => format!("; it leaves from {address}, on {node}"),
            (None, None, Some(gateway)) => {
                format!("; it leaves through the gateway {gateway} on {node}, which admits it")
            }
            (None, None, None) => continue,
        };
    }
}
