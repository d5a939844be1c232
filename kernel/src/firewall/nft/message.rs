//! The framing that all nf_tables messages share, and the format in which nft stores comments.
//!
//! A message's type has the netfilter subsystem in its high byte, and the command in its low one.

use super::{
    OwnTable,
    uapi::{NFPROTO_INET, NFTA_SET_ELEM_LIST_SET, NFTA_TABLE_NAME},
};
use crate::netlink::{Answer, Attrs, Request, Writer};

/// Comment of the table, by which it is known as ours.
pub(super) const TABLE_COMMENT: &str = "netd";
/// `NFNL_SUBSYS_NFTABLES`.
pub(super) const SUBSYSTEM: u16 = 10;
/// Size of `struct nfgenmsg`, which precedes the attributes.
const NFGENMSG_LEN: usize = 4;
/// The type of a comment in user data: `NFTNL_UDATA_TABLE_COMMENT` and `NFTNL_UDATA_RULE_COMMENT`.
const UDATA_COMMENT: u8 = 0;

/// `NFT_MSG_*`.
pub(super) mod kind {
    pub(crate) const NEW_TABLE: u16 = 0;
    pub(crate) const GET_TABLE: u16 = 1;
    pub(crate) const DEL_TABLE: u16 = 2;
    pub(crate) const NEW_CHAIN: u16 = 3;
    pub(crate) const GET_CHAIN: u16 = 4;
    pub(crate) const NEW_RULE: u16 = 6;
    pub(crate) const GET_RULE: u16 = 7;
    pub(crate) const DEL_RULE: u16 = 8;
    pub(crate) const NEW_SET: u16 = 9;
    pub(crate) const GET_SET: u16 = 10;
    pub(crate) const NEW_ELEMENT: u16 = 12;
    pub(crate) const GET_ELEMENT: u16 = 13;
    pub(crate) const DEL_ELEMENT: u16 = 14;
    pub(crate) const NEW_GENERATION: u16 = 15;
    pub(crate) const GET_GENERATION: u16 = 16;
}

/// Builds a request about an object of the family `inet`.
pub(super) fn request(kind: u16, flags: u16, build: impl FnOnce(&mut Writer)) -> Request {
    request_of(NFPROTO_INET, kind, flags, build)
}

/// Builds a request: `struct nfgenmsg` (family, version, resource), then the attributes that `build`
/// writes.
pub(super) fn request_of(family: u8, kind: u16, flags: u16, build: impl FnOnce(&mut Writer)) -> Request {
    let mut writer = Writer(vec![family, 0, 0, 0]);
    build(&mut writer);
    Request {
        kind: SUBSYSTEM << 8 | kind,
        flags,
        body: writer.0,
    }
}

/// Returns the attributes of a message from the kernel.
pub(in crate::firewall) fn attrs(answer: &Answer) -> Attrs<'_> {
    Attrs(answer.body.get(NFGENMSG_LEN..).unwrap_or_default())
}

/// Encodes a comment as nft's user data: type, length, and the text with a final zero.
pub(in crate::firewall) fn comment(text: &str) -> Vec<u8> {
    let mut user_data = vec![UDATA_COMMENT, u8::try_from(text.len() + 1).unwrap_or(u8::MAX)];
    user_data.extend_from_slice(text.as_bytes());
    user_data.push(0);
    user_data
}

/// Extracts the comment from nft's user data.
pub(in crate::firewall) fn comment_of(mut user_data: &[u8]) -> Option<&str> {
    while let [kind, length, rest @ ..] = user_data {
        let value = rest.get(..usize::from(*length))?;
        if *kind == UDATA_COMMENT {
            return std::str::from_utf8(value.strip_suffix(&[0]).unwrap_or(value)).ok();
        }
        user_data = rest.get(usize::from(*length)..)?;
    }
    None
}

/// The subject of an nf_tables event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::firewall) enum MessageContext {
    /// Our table.
    Ours,
    /// Somebody else's table, chain or rule.
    Others,
    /// Anything else: elements of others' sets, the generation that comes with each change.
    Nothing,
}

/// Whether an event is about the elements of `claimed4` or `claimed6`, the addresses that netd has given out.
///
/// The watches ignore these events. netd causes one for each new service, which must not cost a full pass. The periodic
/// comparison finds another program's change.
pub(in crate::firewall) fn changes_claimed_addresses(kind: u16, body: &[u8]) -> bool {
    let attributes = Attrs(body.get(NFGENMSG_LEN..).unwrap_or_default());
    matches!(kind & 0xff, kind::NEW_ELEMENT | kind::DEL_ELEMENT)
        && matches!(
            attributes.string(NFTA_SET_ELEM_LIST_SET).as_deref(),
            Some("claimed4" | "claimed6")
        )
}

/// Tells whose rules an event of the type `kind` concerns.
pub(in crate::firewall) fn classify_event(kind: u16, body: &[u8]) -> MessageContext {
    let command = kind & 0xff;
    if kind >> 8 != SUBSYSTEM || command == kind::NEW_GENERATION {
        return MessageContext::Nothing;
    }

    // Every other message names its table under the same attribute number.
    let table = Attrs(body.get(NFGENMSG_LEN..).unwrap_or_default()).string(NFTA_TABLE_NAME);
    let own_table = body
        .first()
        .zip(table)
        .and_then(|(protocol, name)| OwnTable::find(*protocol, &name));
    let is_ours = match own_table {
        Some(OwnTable::Main) => true,
        // Each published port or task changes the elements of the other tables, and must not cost a resync.
        Some(_) => command <= kind::DEL_RULE,
        None => false,
    };
    if is_ours {
        MessageContext::Ours
    } else if command <= kind::DEL_RULE {
        // The commands for tables, chains and rules have the lowest numbers.
        MessageContext::Others
    } else {
        MessageContext::Nothing
    }
}
