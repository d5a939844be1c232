//! Holds the parts of a stack that exceeds one request, until its last request names them.
//!
//! They are only in the leader's memory. After a change of leader, the client sends them again.

use std::{collections::BTreeMap, time::Duration};

use model::{ApiError, Code, api::StackSpec};
use netd_lifecycle::{ClusterMember, MemberLocal};
use tokio::time::Instant;

use crate::leading::SharedState;

/// How long a part waits for its last request.
const LIFETIME: Duration = Duration::from_secs(600);

struct Part {
    objects: StackSpec,
    bytes: usize,
    received: Instant,
}

/// By stack and number.
static PARTS: MemberLocal<SharedState<BTreeMap<(String, u64), Part>>> = MemberLocal::new();

/// Keeps the networks, secrets, configs and services of `objects`.
pub fn add_part(member: &ClusterMember, stack: String, number: u64, objects: StackSpec) -> Result<(), ApiError> {
    let bytes = serde_json::to_vec(&objects).map_or(0, |json| json.len());
    let shared = PARTS.get(member);
    let mut parts = shared.lock();
    let key = (stack, number);
    parts.retain(|other, part| *other != key && part.received.elapsed() < LIFETIME);

    if bytes + parts.values().map(|part| part.bytes).sum::<usize>() > StackSpec::MAX_BYTES {
        let message = format!(
            "the parts of the stacks that are being sent exceed {} MiB",
            StackSpec::MAX_BYTES >> 20
        );
        let hint = "create the largest secrets and configs by themselves, and declare them as external";
        return Err(ApiError::new(Code::Invalid, message, hint));
    }
    let received = Instant::now();
    parts.insert(
        key,
        Part {
            objects,
            bytes,
            received,
        },
    );
    Ok(())
}

/// Moves the objects of the parts that `request` names into it.
pub(super) fn assemble(member: &ClusterMember, stack: &str, mut request: StackSpec) -> Result<StackSpec, ApiError> {
    let shared = PARTS.get(member);
    let mut parts = shared.lock();
    parts.retain(|_, part| part.received.elapsed() < LIFETIME);

    for number in std::mem::take(&mut request.parts) {
        let Some(Part { mut objects, .. }) = parts.remove(&(stack.to_owned(), number)) else {
            let message = format!("the leader lacks the part {number} of the stack {stack}");
            return Err(ApiError::new(Code::Unavailable, message, "send all parts again").because("part_missing"));
        };
        request.networks.append(&mut objects.networks);
        request.secrets.append(&mut objects.secrets);
        request.configs.append(&mut objects.configs);
        request.services.append(&mut objects.services);
    }
    Ok(request)
}
