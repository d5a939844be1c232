//! The bytes of a request. The reply repeats them.

use netmodel::protocol::ProbeId;

const MAGIC: &[u8; 8] = b"netmodel";

pub(crate) fn encode(id: ProbeId) -> Vec<u8> {
    [*MAGIC, id.to_be_bytes()].concat()
}

/// Returns `None` for other programs' packets, such as the probes of `netctl trace`.
pub(crate) fn decode(bytes: &[u8]) -> Option<ProbeId> {
    let id = bytes.strip_prefix(MAGIC)?.try_into().ok()?;
    Some(ProbeId::from_be_bytes(id))
}
