//! Derives ids and names from a hash, so that every node computes the same one without storing it.

use model::task_data::normalize_target;
use ring::digest::{SHA256, digest};

/// Swarm's ids are 25 digits in base 36.
const ID_LENGTH: usize = 25;
const ID_RADIX: u32 = 36;

/// Hashes `parts` to an id in Swarm's format.
pub fn derived_id(parts: &[&str]) -> String {
    let hash = digest(&SHA256, parts.join("\0").as_bytes());
    hash.as_ref()
        .iter()
        .take(ID_LENGTH)
        .filter_map(|byte| char::from_digit(u32::from(*byte) % ID_RADIX, ID_RADIX))
        .collect()
}

/// The name of the volume that a service has at `target` without naming it, such as `db_9ztnk37i_1`. `slot` is the
/// replica's number, or the template for it.
///
/// It must never change, or tasks lose their data.
pub fn derived_volume_name(service: &str, target: &str, slot: impl std::fmt::Display) -> String {
    let hash = derived_id(&[&normalize_target(target)]);
    format!("{service}_{hash:.8}_{slot}")
}
