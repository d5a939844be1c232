//! Finds out whether the kernel's nf_tables has every feature that the IPVS data path uses.

use mesh::{
    Family,
    rules::nft::{
        Comparison, Elements, Expression, Field, Header, MetaKey, NftChain, NftRule, NftSet, clause::DESTINATION_PORT,
    },
};

use super::{
    batch::{BatchError, Part, open, transact},
    encode::{delete_table, new_chain, new_rule, new_set, new_table},
    uapi::*,
};
use crate::firewall::FirewallError;

/// Returns the error that rules out nf_tables on this kernel, or `None` if it has every feature.
///
/// The probe is a transaction whose last message always fails, so nothing changes. `Err` means that there is
/// no answer, because other programs changed nf_tables during every attempt.
pub(in crate::firewall) fn lacks() -> Result<Option<FirewallError>, FirewallError> {
    let mut socket = match open() {
        Ok(socket) => socket,
        Err(e) => return Ok(Some(e)),
    };
    match transact(&mut socket, |_, _| Ok(probe_transaction())) {
        // The error names the first refused message. If that is the last one, all others were accepted.
        Err(BatchError::Failed(Some(part), _)) if part.is_abort => Ok(None),
        Err(e @ BatchError::Busy) => Err(e.into()),
        Err(e) => Ok(Some(e.into())),
        // It cannot succeed: the last message removes a table that nobody has.
        Ok(_) => Ok(None),
    }
}

/// A message that the kernel refuses, which rolls back its transaction.
pub(super) fn abort() -> Part {
    let mut part = delete_table("netd-probe-that-nobody-made");
    "the end of the probe".clone_into(&mut part.what);
    part.is_abort = true;
    part
}

/// A transaction that uses every feature netd needs, then fails by deleting a missing table.
fn probe_transaction() -> Vec<Part> {
    const PROBE_TABLE: &str = "netd-probe";
    let chain = |kind: &'static str, hook, priority| NftChain {
        kind,
        hook,
        hook_name: "",
        priority,
        rules: Vec::new(),
    };
    let set = NftSet {
        key: vec![Field::V4, Field::Transport, Field::Port],
        value: vec![],
        ranges: true,
        dynamic: false,
        elements: Elements::new(),
    };
    let map = NftSet {
        key: vec![Field::Transport, Field::Port],
        value: vec![Field::V4, Field::Port],
        ranges: false,
        dynamic: false,
        elements: Elements::new(),
    };
    let lookup = Expression::Lookup {
        set: "map".into(),
        key: 0,
        value: Some(0),
    };

    vec![
        new_table(PROBE_TABLE),
        new_set(PROBE_TABLE, "set", 1, &set),
        new_set(PROBE_TABLE, "map", 2, &map),
        new_chain(
            PROBE_TABLE,
            "first",
            &chain("filter", NF_INET_PRE_ROUTING, libc::NF_IP_PRI_RAW),
        ),
        new_chain(
            PROBE_TABLE,
            "way",
            &chain("route", NF_INET_LOCAL_OUT, libc::NF_IP_PRI_MANGLE),
        ),
        new_chain(
            PROBE_TABLE,
            "in",
            &chain("nat", NF_INET_PRE_ROUTING, libc::NF_IP_PRI_NAT_DST),
        ),
        new_chain(
            PROBE_TABLE,
            "out",
            &chain("nat", NF_INET_POST_ROUTING, libc::NF_IP_PRI_NAT_SRC),
        ),
        new_rule(
            PROBE_TABLE,
            "first",
            &NftRule::new("fib saddr . iif oif missing", vec![Expression::WayBack(0)]),
        ),
        new_rule(
            PROBE_TABLE,
            "first",
            &NftRule::new("notrack", vec![Expression::NoTrack]),
        ),
        new_rule(
            PROBE_TABLE,
            "in",
            &NftRule::new(
                "dnat ip to map",
                vec![
                    Expression::Meta(MetaKey::Family, 0),
                    Expression::Compare(0, Comparison::Is, vec![NFPROTO_IPV4]),
                    Expression::Meta(MetaKey::Transport, 0),
                    Expression::Payload {
                        header: Header::Transport,
                        offset: DESTINATION_PORT,
                        length: 2,
                        to: 1,
                    },
                    lookup,
                    Expression::Destination(Family::V4, 0, 1),
                ],
            ),
        ),
        new_rule(
            PROBE_TABLE,
            "out",
            &NftRule::new("masquerade", vec![Expression::Masquerade]),
        ),
        abort(),
    ]
}
