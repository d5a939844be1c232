//! Encodes the obstacle in a floating address's row, which gossip carries as a sentence.
//!
//! A node refuses a row with trailing bytes or an unknown variant, so the row has no room for a typed reason. All nodes
//! read these words, which therefore must not change.

use std::collections::BTreeSet;

use super::AddressPenalty;

/// The obstacle of a node that is at another site than a floating address.
pub const ON_ANOTHER_LINK: &str = "it is on another link with the same subnet: the holder does not answer there";
const PENALTIES_PREFIX: &str = "it would serve only in part: ";
const PENALTIES_SEPARATOR: &str = "; ";
const NO_READY_TASK: &str = "no ready task of ";
const APPLIES_NO_CHANGES: &str = "it applies no changes";
const BROKEN_TUNNEL: &str = "a broken tunnel";
const MOST_TUNNELS_BROKEN: &str = "most tunnels broken";

/// Whether `AddressRow::obstacle` says that the node is at another site.
pub fn is_on_another_link(obstacle: Option<&str>) -> bool {
    obstacle == Some(ON_ANOTHER_LINK)
}

/// Encodes penalties as `AddressRow::obstacle`. Returns `None` if there are none.
pub fn encode_penalties(penalties: &BTreeSet<AddressPenalty>) -> Option<String> {
    if penalties.is_empty() {
        return None;
    }

    let mut phrases = Vec::from_iter(penalties.iter().map(encode_penalty));
    phrases.sort();
    Some(format!("{PENALTIES_PREFIX}{}", phrases.join(PENALTIES_SEPARATOR)))
}

/// Decodes the penalties in `AddressRow::obstacle`. Any other obstacle has none.
pub fn decode_penalties(obstacle: Option<&str>) -> BTreeSet<AddressPenalty> {
    let mut penalties = BTreeSet::new();
    if let Some(list) = obstacle.and_then(|text| text.strip_prefix(PENALTIES_PREFIX)) {
        penalties.extend(list.split(PENALTIES_SEPARATOR).map(decode_penalty));
    }
    penalties
}

fn encode_penalty(penalty: &AddressPenalty) -> String {
    match penalty {
        AddressPenalty::NoReadyTask(service) => format!("{NO_READY_TASK}{service}"),
        AddressPenalty::AppliesNoChanges => APPLIES_NO_CHANGES.to_owned(),
        AddressPenalty::BrokenTunnel => BROKEN_TUNNEL.to_owned(),
        AddressPenalty::MostTunnelsBroken => MOST_TUNNELS_BROKEN.to_owned(),
        AddressPenalty::Other(phrase) => phrase.clone(),
    }
}

fn decode_penalty(phrase: &str) -> AddressPenalty {
    if let Some(service) = phrase.strip_prefix(NO_READY_TASK) {
        return AddressPenalty::NoReadyTask(service.to_owned());
    }
    match phrase {
        APPLIES_NO_CHANGES => AddressPenalty::AppliesNoChanges,
        BROKEN_TUNNEL => AddressPenalty::BrokenTunnel,
        MOST_TUNNELS_BROKEN => AddressPenalty::MostTunnelsBroken,
        _ => AddressPenalty::Other(phrase.to_owned()),
    }
}
