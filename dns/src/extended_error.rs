//! Marks a denial that netd sends only because no upstream resolver has responded.
//!
//! netd denies an unknown name without a dot whatever has gone wrong upstream. An extended DNS error (RFC 8914) tells
//! `dig` and `netctl trace` about that, and other clients ignore it.

use crate::wire;

/// The end of an OPT record: 6 bytes of options, with the option 15 of length 2, whose code 23 is "Network Error".
const NETWORK_ERROR: [u8; 8] = [0, 6, 0, 15, 0, 2, 0, 23];
/// The end of an OPT record without options.
const NO_OPTIONS: [u8; 2] = [0, 0];
/// The low byte of the header's count of additional records.
const ADDITIONAL_COUNT: usize = 11;

/// Adds EDNS to a query from [`crate::stub::encode_query`], so that its reply can carry the mark.
pub fn enable(query: &[u8]) -> Vec<u8> {
    let mut query = query.to_vec();
    if let Some(count) = query.get_mut(ADDITIONAL_COUNT) {
        *count = 1;
    }
    wire::write_opt(&mut query, 0, false);
    query
}

/// Marks a denial from [`crate::answer()`], whose only additional record is OPT. Does nothing without EDNS.
pub fn add_network_error(denial: &mut Vec<u8>) {
    if denial.get(ADDITIONAL_COUNT) == Some(&1) {
        denial.truncate(denial.len() - NO_OPTIONS.len());
        denial.extend(NETWORK_ERROR);
    }
}

/// Whether [`add_network_error`] has marked this reply.
pub fn has_network_error(reply: &[u8]) -> bool {
    reply.get(ADDITIONAL_COUNT) == Some(&1) && reply.ends_with(&NETWORK_ERROR)
}
